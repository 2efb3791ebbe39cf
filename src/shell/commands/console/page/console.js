// @ts-check
// The console's page. Data becomes text nodes only, never markup. Keys are the escaped texts of the API.

import { PLOT_MS, plot, short, tile } from "./charts.js";

const REFRESH_MS = 2_000;
/** The levels that the treemap shows at once, as in `ringd ctl usage`. */
const DEPTH = 4;
const HUES = [215, 160, 25, 275, 190, 340, 95, 45];

/** @typedef {Node | string} Child */
/** @typedef {{ name: string, keys: number, live_bytes: number, history_bytes: number | null, versions: number }} Size */

const part = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ (document.getElementById(id));

/**
 * @param {string} tag
 * @param {string} className
 * @param {Child[]} children
 */
function element(tag, className, ...children) {
  const made = document.createElement(tag);
  made.className = className;
  made.append(...children);
  return made;
}

const note = (/** @type {string} */ text) => element("p", "note", text);
const count = (/** @type {number} */ value) => value.toLocaleString("en");
const time = (/** @type {number} */ ms) => new Date(ms).toISOString().replace("T", " ").replace(/\..*/, " UTC");

/** @param {number} value */
function bytes(value) {
  const unit = Math.max(0, Math.min(4, Math.floor(Math.log10(value + 0.5) / 3)));
  const scaled = value / 1000 ** unit;
  return `${scaled.toFixed(unit > 0 && scaled < 10 ? 1 : 0)} ${["B", "kB", "MB", "GB", "TB"][unit]}`;
}

/**
 * A key or a name. With an action, it is a button.
 * @param {string} text
 * @param {() => void} [action]
 */
function name(text, action) {
  const made = element(action ? "button" : "span", "name", text === "" ? '""' : text);
  made.title = text;
  if (action) made.addEventListener("click", action);
  return made;
}

/**
 * @param {string} text
 * @param {() => void} action
 */
function button(text, action) {
  const made = element("button", "", text);
  made.addEventListener("click", action);
  return made;
}

/**
 * @param {string[]} titles
 * @param {Child[][]} rows
 */
function table(titles, rows) {
  const row = (/** @type {string} */ tag, /** @type {Child[]} */ cells) => element("tr", "", ...cells.map((cell) => element(tag, "", cell)));
  return element("table", "", row("th", titles), ...rows.map((cells) => row("td", cells)));
}

/**
 * @param {string} path
 * @param {Record<string, string>} query
 * @returns {Promise<any>}
 */
async function fetchJson(path, query) {
  const response = await fetch(`api/${path}?${new URLSearchParams(query)}`).catch(() => {
    throw new Error("`ringd console` does not respond");
  });
  const json = response.ok ? await response.json() : { error: await response.text() };
  if (json.error) throw new Error(json.error);
  return json;
}

/** The latest request of each part. The responses to earlier ones are dropped. @type {Map<string, object>} */
const latest = new Map();

/**
 * Fills the part `id` from a response.
 * @param {string} id
 * @param {string} path
 * @param {Record<string, string>} query
 * @param {(json: any) => Child[]} render
 */
async function load(id, path, query, render) {
  latest.set(id, query);
  part(id).replaceChildren(note("Loading…"));
  const json = await fetchJson(path, query).catch((/** @type {Error} */ error) => error);
  if (latest.get(id) !== query) return;
  part(id).replaceChildren(...(json instanceof Error ? [element("p", "note bad", json.message)] : render(json)));
}

// Members, plots and top lists.

/** @type {{ at: number, requests: (number | null)[], latency: (number | null)[] }[]} */
let points = [];

/** @param {any} overview */
function showMembers({ members, revision, problem, backup, top }) {
  const up = members.filter((/** @type {any} */ member) => member.status);
  const leader = up.find((/** @type {any} */ member) => member.is_leader);
  part("summary").textContent = problem
    ? `No member responds: ${problem}`
    : `${up.length} of ${members.length} members respond · ${leader ? `${leader.name} leads` : "no leader responds"} · revision ${count(revision)}`;
  part("summary").className = leader && up.length === members.length ? "good" : "bad";
  const since = backup?.oldest_unix_ms ? `from ${time(backup.oldest_unix_ms)} ` : "";
  const without = top.members > 0 ? "No continuous backup" : "";
  part("backup").textContent = backup ? `Backup: restorable ${since}to ${time(backup.newest_unix_ms)}` : without;
  part("backup").className = backup?.age_ms > 60_000 ? "bad" : "note";

  const named = (/** @type {string} */ error) => error.replace(/^memberID:(\d+) alarm:(.*)/, (_, id, alarm) => {
    const member = members.find((/** @type {any} */ it) => it.id === BigInt(id).toString(16));
    return `Alarm ${alarm === "3" ? "for repeated repairs" : alarm} on ${member?.name ?? BigInt(id).toString(16)}`;
  });
  const alarms = new Set(up.flatMap((/** @type {any} */ member) => member.status.errors.map(named)));
  if (part("alarms").textContent !== [...alarms].join("")) {
    part("alarms").replaceChildren(...[...alarms].map((alarm) => element("p", "", alarm)));
  }
  members.sort((/** @type {any} */ a, /** @type {any} */ b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  const rows = members.map((/** @type {any} */ { id, name: own, urls, is_leader, is_learner, status, error }) => {
    const role = is_leader ? "leader" : is_learner ? "learner" : "follower";
    const state = element("span", status ? (is_leader ? "good" : "") : "bad", status ? role : "down");
    const first = name([own || "(not started)", error ?? urls.join(" ")].join("  "));
    if (!status) return [first, id, state, "–", "–", "–", "–", "–"];
    const quota = status.quota_bytes > 0 ? bytes(status.quota_bytes) : "none";
    return [first, id, state, count(status.lag), bytes(status.used_bytes), bytes(status.size_bytes), quota, status.version];
  });
  part("members").replaceChildren(table(["Member", "ID", "Role", "Entries behind", "In use", "File", "Quota", "etcd API"], rows));
}

/** @param {any} recent */
function showPlots(recent) {
  const at = Date.now();
  points = points.filter((point) => point.at > at - PLOT_MS);
  const value = (/** @type {string} */ field) => recent?.[field] ?? null;
  const point = { at, requests: ["requests_per_second", "errors_per_second"].map(value), latency: ["mean_ms", "max_ms"].map(value) };
  points.push(point);
  for (const [id, labels] of /** @type {const} */ ([["requests", ["all", "errors"]], ["latency", ["mean", "maximum"]]])) {
    const legend = point[id].map((last, series) => element("span", `series-${series}`, `${labels[series]}: ${last === null ? "–" : short(last)}`));
    const drawn = plot(part(id).clientWidth, points.map((it) => ({ at: it.at, values: it[id] })));
    part(id).replaceChildren(element("p", "", ...legend), drawn);
  }
}

/** @param {any} top */
function showTop(top) {
  const list = (/** @type {string} */ title, /** @type {any[]} */ rows) => table(
    [title, "Requests/s", "In/s", "Out/s", "Mean"],
    rows.map((row) => [
      name(row.name, title === "Prefix" ? () => choosePrefix(row.name) : undefined),
      short(row.requests_per_second),
      bytes(row.received_bytes_per_second),
      bytes(row.sent_bytes_per_second),
      row.mean_ms === null ? "–" : `${row.mean_ms.toFixed(1)} ms`,
    ]),
  );
  const watchers = top.watchers.map((/** @type {any} */ it) => [name(`${it.client}: ${it.name}`), count(it.revisions_behind), bytes(it.unsent_bytes)]);
  const lists = top.members === 0 ? [] : [
    top.prefixes.length > 0 ? list("Prefix", top.prefixes) : note("No request has named a key."),
    list("Client", top.clients),
    list("Method", top.methods),
    watchers.length > 0 ? table(["Slowest watchers", "Revisions behind", "Unsent"], watchers) : note("No watcher is behind."),
  ];
  part("top").replaceChildren(...lists, ...top.notes.map(note));
}

async function refresh() {
  const began = Date.now();
  try {
    if (!document.hidden) {
      const overview = await fetchJson("overview", { order: part("order").value });
      showMembers(overview);
      showPlots(overview.recent);
      showTop(overview.top);
      document.body.className = "";
    }
  } catch (error) {
    part("summary").textContent = /** @type {Error} */ (error).message;
    part("summary").className = "bad";
    document.body.className = "stale";
  }
  setTimeout(refresh, Math.max(200, began + REFRESH_MS - Date.now()));
}

// Space.

let measured = "";
const sizeOf = (/** @type {Size} */ row) => row.live_bytes + (row.history_bytes ?? 0);

/**
 * Draws the rows. Those with the same level before their last have the same colour, such as all namespaces of pods.
 * @param {{ prefixes: Size[], prefix_count: number, total: Size }} usage
 */
function showTreemap({ prefixes, prefix_count, total }) {
  const rest = sizeOf(total) - prefixes.reduce((sum, row) => sum + sizeOf(row), 0);
  const tiles = prefixes.map((row) => ({ label: row.name, size: sizeOf(row), row: /** @type {Size | null} */ (row) }));
  if (rest > 0) tiles.push({ label: `${count(prefix_count - prefixes.length)} smaller prefixes`, size: rest, row: null });
  tiles.sort((a, b) => b.size - a.size);
  const [width, height] = [part("space").clientWidth, 260];
  /** @type {string[]} */
  const groups = [];
  const boxes = tile(tiles.map((it) => it.size), { x: 0, y: 0, width, height });
  part("treemap").replaceChildren(...tiles.map(({ label, size, row }, at) => {
    const box = boxes[at];
    const group = label.replace(/[^/]*\/$/, "");
    if (!groups.includes(group)) groups.push(group);
    const made = button("", () => row && choosePrefix(row.name));
    made.title = row ? `${label}\n${count(row.keys)} keys, ${bytes(row.live_bytes)} live, ${bytes(size - row.live_bytes)} history` : label;
    if (box.width > 60 && box.height > 36) {
      const tail = box.width > 7.6 * label.length ? label : label.replace(/^.*\/(?=[^/]*\/[^/]*\/$)/, "");
      made.append(element("span", "name", tail || '""'), element("span", "", bytes(size)));
    }
    const shade = (/** @type {number} */ light) => `hsl(${HUES[groups.indexOf(group) % HUES.length]} ${row ? 50 : 0}% ${light}%)`;
    const history = row ? 100 * (1 - row.live_bytes / size) : 0;
    Object.assign(made.style, {
      left: `${(100 * box.x) / width}%`,
      width: `${(100 * box.width) / width}%`,
      top: `${box.y}px`,
      height: `${box.height}px`,
      background: `linear-gradient(to top, ${shade(44)} ${history}%, ${shade(30)} ${history}%)`,
    });
    return made;
  }));
}

/** @param {string} prefix */
function measure(prefix) {
  measured = prefix;
  const levels = prefix.match(/[^/]*\/|[^/]+/g) ?? [];
  const steps = levels.map((level, at) => name(level, () => choosePrefix(levels.slice(0, at + 1).join(""))));
  part("path").replaceChildren(name("all keys", () => choosePrefix("")), ...steps);
  part("treemap").replaceChildren();
  load("space", "usage", { prefix, depth: String(DEPTH) }, (usage) => {
    const { total, revision, notes } = usage;
    if (total.versions === 0) return [note("There are no keys."), ...notes.map(note)];
    showTreemap(usage);
    const history = total.history_bytes === null ? "" : ` and ${bytes(total.history_bytes)} of history (the lighter parts)`;
    const list = (/** @type {string} */ title, /** @type {Size[]} */ rows) => rows.length === 0 ? "" : table(
      [title, "Size", "Versions"],
      rows.slice(0, 5).map((row) => [name(row.name, () => showHistory(row.name)), bytes(sizeOf(row)), count(row.versions)]),
    );
    return [
      note(`${count(total.keys)} ${total.keys === 1 ? "key" : "keys"} with ${bytes(total.live_bytes)}${history}, at revision ${count(revision)}.`),
      list("Largest keys", usage.largest),
      list("Keys with the most versions", usage.most_versions),
      ...notes.map(note),
    ];
  });
}

// Keys and their history.

/** @param {string} prefix */
function choosePrefix(prefix) {
  part("prefix").value = prefix;
  measure(prefix);
  listKeys(prefix, []);
}

/**
 * @param {string} prefix
 * @param {string[]} ends The last key of each earlier page.
 */
function listKeys(prefix, ends) {
  load("keys", "keys", { prefix, after: ends.at(-1) ?? "" }, ({ keys, count: left, more }) => {
    if (keys.length === 0 && ends.length === 0) return [note("There are no keys.")];
    const rows = keys.map((/** @type {any} */ key) => [name(key.name, () => showHistory(key.name)), count(key.version), count(key.revision)]);
    const pages = element("div", "controls", note(`${count(keys.length)} of ${count(left)} ${ends.length > 0 ? "further " : ""}keys`));
    if (ends.length > 0) pages.append(button("Previous", () => listKeys(prefix, ends.slice(0, -1))));
    if (more) pages.append(button("Next", () => listKeys(prefix, [...ends, keys.at(-1).name])));
    return [pages, table(["Key", "Version", "Revision"], rows)];
  });
}

/** @param {string} difference */
function coloured(difference) {
  const classOf = (/** @type {string} */ line) => ({ "+": "added", "-": "removed", "@": "note" })[line[0]] ?? "";
  const lines = element("pre", "");
  for (const line of difference.split(/(?<=\n)/)) lines.append(element("span", classOf(line), line));
  return lines;
}

/** @param {any} shown */
function versionOf({ revision, version, lease, bytes: size, format, value, difference }) {
  const what = version === 0 ? "deleted" : `${version === 1 ? "created" : `version ${version}`}, ${bytes(size)}, ${format}`;
  const made = element("article", "", element("h3", "", `Revision ${revision}: ${what}${lease ? `, lease ${lease}` : ""}`));
  const whole = element("pre", "", value);
  if (difference !== null) {
    made.append(difference === "" ? note("The value is unchanged.") : coloured(difference));
    made.append(element("details", "", element("summary", "", "Whole value"), whole));
  } else if (value !== "") {
    made.append(whole);
  }
  return made;
}

/** @param {string} key */
function showHistory(key, revision = 0) {
  part("history").scrollIntoView({ block: "nearest" });
  load("history", "history", { key, revision: String(revision) }, ({ versions, next_revision, notes }) => [
    element("pre", "name", key),
    ...versions.map(versionOf),
    next_revision === null ? "" : button("Older versions", () => showHistory(key, next_revision)),
    ...notes.map(note),
  ]);
}

part("measure").addEventListener("click", () => measure(measured));
part("exact").addEventListener("click", () => showHistory(part("prefix").value));
part("search").addEventListener("submit", (event) => {
  event.preventDefault();
  listKeys(part("prefix").value, []);
});
choosePrefix("");
refresh();
