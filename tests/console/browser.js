// The console's page in a browser. Start it with ./browser.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { chromium } from "playwright-core";

const RINGD = String(process.env.RINGD_BIN);
const OPTIONS = { timeout: 300_000 };
/** Without these, Chromium contacts its maker. */
const QUIET = ["--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"];

/** @param {number} count */
async function freeUrls(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const urls = servers.map((server) => `http://127.0.0.1:${/** @type {{ port: number }} */ (server.address()).port}`);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return urls;
}

/**
 * Starts a cluster. Its processes and files end with the test.
 * @param {import("node:test").TestContext} context
 * @param {number} size
 */
async function start(context, size, hasBackup = false) {
  const dir = mkdtempSync(`${tmpdir()}/ringd-console-`);
  /** @type {import("node:child_process").ChildProcess[]} */
  const children = [];
  context.after(() => {
    children.forEach((child) => child.kill("SIGKILL"));
    rmSync(dir, { recursive: true, force: true, maxRetries: 5 });
  });
  const run = (/** @type {string[]} */ ...args) => {
    const child = spawn(RINGD, args, { stdio: ["ignore", "pipe", "ignore"] });
    children.push(child);
    return child;
  };
  const urls = await freeUrls(2 * size);
  const [clients, peers] = [urls.slice(0, size), urls.slice(size)];
  const members = clients.map((client, at) => run(
    `--name=m${at + 1}`, `--data-dir=${dir}/${at}`, `--initial-cluster=${peers.map((url, of) => `m${of + 1}=${url}`)}`,
    `--listen-client-urls=${client}`, `--advertise-client-urls=${client}`,
    `--listen-peer-urls=${peers[at]}`, `--initial-advertise-peer-urls=${peers[at]}`,
    ...(hasBackup ? [`--ringd-backup-url=file://${dir}/backup`] : []),
  ));
  const endpoints = `--endpoints=${clients[0]}`;
  const ctl = (/** @type {string[]} */ ...args) => execFileSync(RINGD, ["ctl", endpoints, "--command-timeout=30s", ...args]);
  ctl("get", "ready");

  const put = async (/** @type {Buffer | string} */ key, /** @type {Buffer | string} */ value) => {
    const body = JSON.stringify({ key: Buffer.from(key).toString("base64"), value: Buffer.from(value).toString("base64") });
    assert.ok((await fetch(`${clients[0]}/v3/kv/put`, { method: "POST", body })).ok);
  };

  /** Opens the console. The test fails if the page reports an error, opens a dialog, or asks another server. */
  const open = async () => {
    const server = run("console", endpoints, "-w", "json");
    const { url } = JSON.parse((await once(createInterface(server.stdout), "line"))[0]);
    const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args: QUIET });
    context.after(() => browser.close());
    const page = await browser.newPage({ viewport: { width: 1280, height: 900 } });
    /** @type {string[]} */
    const faults = [];
    page.on("pageerror", (error) => faults.push(String(error)));
    page.on("console", (message) => message.type() === "error" && faults.push(message.text()));
    page.on("dialog", (dialog) => faults.push(`dialog: ${dialog.message()}`));
    page.on("request", (request) => request.url().startsWith(url) || faults.push(request.url()));
    await page.goto(url);
    const shows = (/** @type {string} */ id, /** @type {string | RegExp} */ text) => page.locator(`#${id}`).getByText(text).first().waitFor();
    const shoot = async (/** @type {string} */ name) => {
      await page.screenshot({ path: `../../target/console/${name}.png`, fullPage: true });
      assert.deepEqual(faults, []);
      assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), "the page is too wide");
    };
    return { page, shows, shoot, server };
  };
  return { members, endpoints, ctl, put, run, open };
}

test("an empty store", OPTIONS, async (context) => {
  const { shows, shoot, server } = await (await start(context, 1)).open();
  await shows("summary", "1 of 1 members respond");
  await shows("backup", "No continuous backup");
  await shows("space", "There are no keys.");
  await shows("keys", "There are no keys.");
  await shoot("empty");
  server.kill();
  await shows("summary", "`ringd console` does not respond");
});

test("hostile keys and values stay text", OPTIONS, async (context) => {
  const { put, open } = await start(context, 1);
  const markup = '"><img src=x onerror=alert(1)><script>alert(2)</script>';
  const keys = [`/${markup}/k`, Buffer.from("/bytes/\xff\0\x1b[2J\n\\x41", "latin1"), "/turned/\u202egnp.exe", `/long/${"w".repeat(9_000)}`, "/a&b=c#d%41+ /k", "__proto__"];
  for (const key of keys) {
    await put(key, `${markup}\n`.repeat(40));
    await put(key, JSON.stringify({ [markup]: Buffer.from(key).toString("hex").slice(0, 40) }));
  }
  const { page, shows, shoot } = await open();
  await shows("keys", String.raw`/bytes/\xff\x00\x1b[2J\x0a\\x41`);
  await shows("keys", String.raw`/turned/\xe2\x80\xaegnp.exe`);
  const sorted = keys.map((key) => Buffer.from(key)).sort(Buffer.compare);
  for (const [at, key] of [...sorted.entries()].reverse()) {
    await page.locator("#keys button.name").nth(at).click();
    await shows("history", key.toString("hex").slice(0, 40));
  }
  await shows("history", "<script>alert(2)</script>");
  await shows("top", "<img src=x onerror=alert(1)>");
  assert.equal(await page.locator("img, body script").count(), 0);
  await shoot("hostile");
  await page.locator('#treemap button[title^="/a&b"]').click();
  await shows("keys", "1 of 1 keys");
  await page.setViewportSize({ width: 420, height: 800 });
  await page.emulateMedia({ colorScheme: "dark" });
  await page.waitForTimeout(2_500);
  await shoot("narrow-and-dark");
});

test("a million keys", OPTIONS, async (context) => {
  const { endpoints, run, open } = await start(context, 1);
  for (const [prefix, keys] of [["/a/", 700_000], ["/b/c/", 300_000]]) {
    const bench = run("bench", "put", endpoints, `--prefix=${prefix}`, `--prefill=${keys}`, `--keys=${keys}`, "--value-size=16", "--total=1", "--quiet");
    assert.deepEqual(await once(bench, "exit"), [0, null]);
  }
  const { page, shows, shoot } = await open();
  await shows("space", "1,000,000 keys");
  await shows("keys", "100 of 1,000,000 keys");
  await page.getByRole("button", { name: "Next" }).click();
  await shows("keys", "100 of 999,900 further keys");
  await shoot("million");
  await page.locator('#treemap button[title^="/b/c/"]').first().click();
  await shows("space", "300,000 keys");
});

test("a member that is down, and a lost cluster", OPTIONS, async (context) => {
  const { members, put, open } = await start(context, 3, true);
  await put("/a/k", "1");
  const { shows, shoot } = await open();
  await shows("summary", "3 of 3 members respond");
  await shows("backup", /restorable from .* to .* UTC/);
  // A frozen member is harder than a dead one, because its port accepts connections.
  members[2].kill("SIGSTOP");
  await shows("summary", /2 of 3 members respond · m[12] leads/);
  await shows("members", "down");
  await shoot("member-down");
  members[1].kill("SIGKILL");
  await shows("alarms", "no leader");
  await shoot("no-leader");
  members[0].kill("SIGKILL");
  await shows("summary", "No member responds");
});
