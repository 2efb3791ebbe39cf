// @ts-check
// The line plots and the layout of the treemap.

const SVG = "http://www.w3.org/2000/svg";
export const PLOT_MS = 120_000;
/** A line is interrupted where two points are further apart. */
const GAP_MS = 6_000;

/**
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 * @param {string} text
 */
function shape(tag, attributes, text = "") {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.textContent = text;
  return element;
}

/** @param {number} value */
export function short(value) {
  return value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
}

/**
 * Draws the last two minutes of some series.
 * @param {number} width
 * @param {{ at: number, values: (number | null)[] }[]} points
 */
export function plot(width, points) {
  const [left, top, bottom, right, now] = [40, 6, 112, width - 4, Date.now()];
  const highest = Math.max(1, ...points.flatMap((point) => point.values.map((value) => value ?? 0)));
  const unit = 10 ** Math.floor(Math.log10(highest));
  const limit = unit * ([1, 2, 4, 6, 8].find((factor) => factor * unit >= highest) ?? 10);
  const x = (/** @type {number} */ at) => right - ((now - at) / PLOT_MS) * (right - left);
  const y = (/** @type {number} */ value) => bottom - (value / limit) * (bottom - top);
  const svg = shape("svg", { "aria-hidden": "true" });
  for (const value of [0, limit / 2, limit]) {
    svg.append(shape("line", { x1: left, x2: right, y1: y(value), y2: y(value) }));
    svg.append(shape("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, short(value)));
  }
  for (const [ago, anchor, text] of [[PLOT_MS, "start", "2 min ago"], [PLOT_MS / 2, "middle", "1 min ago"], [0, "end", "now"]]) {
    svg.append(shape("text", { x: x(now - Number(ago)), y: bottom + 15, "text-anchor": anchor }, String(text)));
  }
  for (const series of [1, 0]) {
    let [path, previous] = ["", 0];
    for (const { at, values } of points) {
      const value = values[series];
      if (value !== null) path += `${at - previous > GAP_MS ? "M" : "L"}${x(at)} ${y(value)}h0`;
      previous = value === null ? 0 : at;
    }
    svg.append(shape("path", { d: path, class: `series-${series}` }));
  }
  return svg;
}

/** @typedef {{ x: number, y: number, width: number, height: number }} Box */

/**
 * Divides a box in proportion to sizes, which must be positive and descending. It keeps cutting the longer side near its middle.
 * @param {number[]} sizes
 * @param {Box} box
 * @returns {Box[]}
 */
export function tile(sizes, box) {
  if (sizes.length < 2) return sizes.map(() => box);
  const total = sizes.reduce((sum, size) => sum + size);
  let [count, first] = [1, sizes[0]];
  while (count < sizes.length - 1 && first + sizes[count] / 2 < total / 2) first += sizes[count++];
  const { x, y, width, height } = box;
  const cut = (first / total) * Math.max(width, height);
  const [one, other] = width >= height
    ? [{ ...box, width: cut }, { ...box, x: x + cut, width: width - cut }]
    : [{ ...box, height: cut }, { ...box, y: y + cut, height: height - cut }];
  return [...tile(sizes.slice(0, count), one), ...tile(sizes.slice(count), other)];
}
