// The admin page: displays the listener's event stream, which covers all members.
// All received data is inserted as text, never as markup.

import { Charts, Times, changesPerSecond, duration, number } from "./charts.js";
import { drawClass } from "./class.js";
import { byId, make, setText } from "./dom.js";
import { SILENT_SECONDS, drawLinks } from "./links.js";
import { drawStore } from "./store.js";

const KEPT_NOTICES = 200;
/** The serving member sends an event at least every two seconds; as in cli/commands/top.py. */
const STALE_SECONDS = 3.5;
/** A running member sends its status every second; as in cli/cluster_view.py. */
const OUTDATED_SECONDS = 2.5;
const RETRY_SECONDS = 2;
const GONE_SECONDS = 20;
const SAME_SECONDS = 2;
const COLOURS = 9;
const BEHIND = 1000;
const SLOW_SECONDS = 0.1;
/** Rank.OTHER of monitoring/health.py. */
const OTHER_RANK = 3;

const charts = new Charts(byId("charts"));

let members = new Map();
let times = new Times();
let notices = [];
let source = null;
/** The id of the member that serves this page. Its events come first in a stream. */
let localId = null;
let receivedAt = Date.now();
let isBroken = false;

// -- receiving events

function member(id) {
  if (!members.has(id)) members.set(id, { id, fields: [], findings: [] });
  return members.get(id);
}

function addRow(from, values) {
  times.add(from.id, Object.fromEntries(from.fields.map((name, at) => [name, values[at]])));
}

const handlers = {
  history(from, { fields, rows, notices: old }) {
    from.fields = fields;
    for (const row of rows) addRow(from, row);
    notices = [...notices.filter((notice) => notice.member !== from.id), ...old];
  },
  state(from, { status, findings, row }) {
    Object.assign(from, { status, findings, silent: "" });
    if (row) addRow(from, row);
  },
  notice(from, { notice }) {
    notices.push(notice);
  },
  silent(from, { reason, findings = [], has_listener: hasListener = true }) {
    Object.assign(from, { status: undefined, findings, silent: reason, hasListener });
  },
};

function listen(cluster) {
  source?.close();
  localId = null;
  source = new EventSource(cluster ? `watch?cluster=${encodeURIComponent(cluster)}` : "watch");
  for (const [name, put] of Object.entries(handlers)) {
    source.addEventListener(name, (event) => {
      receivedAt = Date.now();
      isBroken = false;
      const data = JSON.parse(event.data);
      setText(byId("cluster"), data.cluster);
      localId ??= data.member;
      const from = member(data.member);
      from.receivedAt = receivedAt;
      put(from, data);
      drawSoon();
    });
  }
  // Browsers reconnect automatically, except after an HTTP error, as from a starting member.
  source.addEventListener("error", ({ target }) => {
    isBroken = true;
    drawSoon();
    if (target.readyState === EventSource.CLOSED && target === source) {
      setTimeout(() => target === source && listen(cluster), RETRY_SECONDS * 1000);
    }
  });
}

function change(cluster) {
  [members, times, notices] = [new Map(), new Times(), []];
  listen(cluster);
}

/** Discard the statuses that cannot be current, such as a frozen member's; as `ClusterView` does. */
function discardOutdated() {
  const master = masterOf([...members.values()]);
  for (const one of members.values()) {
    if (!one.status || one.status.stopped) continue;
    const isReplaced = one.status.role === "master" && one !== master;
    if (isReplaced || receivedAt - one.receivedAt > OUTDATED_SECONDS * 1000) {
      Object.assign(one, { status: undefined, findings: [], silent: "no current status", hasListener: true });
    }
  }
}

// -- rendering

/** Return all members sorted by id, with their configuration entries and colours. A member that is
 * not in the configuration and sends no more events was removed, and is dropped. */
function allMembers() {
  const seats = {};
  const master = masterOf([...members.values()]);
  for (const { status } of master ? [master] : members.values()) {
    for (const seat of status?.members ?? []) seats[seat.id] = seat;
  }
  for (const [id, held] of members) {
    if (!(id in seats) && receivedAt - held.receivedAt > GONE_SECONDS * 1000) members.delete(id);
  }
  const ids = [...new Set([...Object.keys(seats), ...members.keys()])].sort();
  return ids.map((id, index) => {
    const variable = `--member-${index % COLOURS}`;
    const held = members.get(id) ?? { id, findings: [] };
    return { ...held, seat: seats[id], variable, colour: `var(${variable})` };
  });
}

/** Return the member that reports being master; if several do, the one with the highest ballot. */
function masterOf(all) {
  const masters = all.filter(({ status }) => status?.role === "master");
  return masters.sort((a, b) => b.status.ballot.instance - a.status.ballot.instance)[0];
}

const VERDICTS = { error: "Action required", warning: "Needs attention", good: "All is well" };

/** Return the findings, each once. A warning that several members have about themselves names them all. */
function mergedFindings(all) {
  const merged = new Map();
  for (const { id, findings } of all) {
    for (const finding of findings) {
      const isOwn = finding.rank === OTHER_RANK && finding.text.startsWith(`${id}: `);
      const text = isOwn ? finding.text.slice(id.length) : finding.text;
      const ids = [...(merged.get(text)?.ids ?? []), ...(isOwn ? [id] : [])];
      merged.set(text, { ...finding, ids, text: [...new Set(ids)].join(", ") + text });
    }
  }
  return [...merged.values()];
}

/** Return the problems of all members, each once, causes first; as `ClusterView` does. */
function problemsOf(all) {
  const problems = mergedFindings(all);
  const lost = problems.map(({ text }) => text.split(" has not answered the master")[0]);
  const step = "Check that it runs, and that its admin address is right (--others)";
  const unexplained = all
    .filter(({ id, silent, findings }) => silent && !findings.length && !lost.includes(id))
    .filter(({ hasListener }) => hasListener || !masterOf(all)) // otherwise the master reports on it
    .map(({ id, silent }) => `${id} did not answer (${silent}). ${step}`)
    .map((text) => ({ level: "warning", rank: OTHER_RANK, text }));
  return [...problems, ...unexplained].sort((a, b) => a.rank - b.rank);
}

function drawHead(all, master, changes) {
  const problems = problemsOf(all);
  const worst = problems.find(({ level }) => level === "error") ?? problems[0];
  const known = master?.status ?? all.find(({ status }) => status)?.status;
  const leader = known?.master?.id;
  const level = leader ? (worst?.level ?? "good") : "error";
  const voters = all.filter(({ seat }) => seat?.standing === "voter").length;
  byId("headline").className = `headline ${known ? level : ""}`;
  setText(byId("verdict"), !known ? "Loading …" : leader ? VERDICTS[level] : "No master");
  if (known) {
    const since = duration(known.master_unchanged_seconds);
    const who = leader ? `${leader} has been master for ${since}` : `for ${since}`;
    const voterCount = voters === 1 ? "1 voter" : `${voters} voters`;
    const version = known.state_version > 1 ? ` · state version ${known.state_version}` : "";
    setText(byId("summary"), `${who} · ${voterCount}${version} · ${number(changes)} changes per second`);
  }
  document.title = `${level === "good" ? "" : "⚠ "}${byId("cluster").textContent}: ${
    byId("verdict").textContent
  }`;
  const list = byId("findings");
  const texts = problems.map(({ text }) => text).join("\n");
  if (list.dataset.texts !== texts) {
    list.dataset.texts = texts;
    list.replaceChildren(...problems.map(findingItem));
  }
}

/** Return a finding as a list item. Parts between backticks are code, except within quoted names. */
function findingItem({ text, level }) {
  const item = make("li", "", level);
  // Each match adds two parts: the quoted names, and the code. One of them is undefined.
  const parts = text.split(/( '.*')|`([^`]+)`/);
  item.append(...parts.map((part, n) => (part && n % 3 === 2 ? make("code", part) : (part ?? ""))));
  return item;
}

function masterContact(one, leader) {
  const { role, master, master_seconds: seconds } = one.status;
  if (role === "master") return ["itself", false];
  if (!master) return ["no master", true];
  if (seconds === null) return [`${master.id}, contact lost`, true];
  const who = master.id === leader?.id ? "" : `${master.id}, `;
  return [`${who}${duration(seconds)} ago`, seconds > 1];
}

/** Return the cells of a member's row, each as [heading, text, whether it shows a problem]. */
function cells(one, master) {
  const held = master?.status.followers[one.id]; // 0 until the follower has responded
  const lag = one === master ? 0 : held ? master.status.last_sequence - held : null;
  const behind = ["Behind", number(lag), lag > BEHIND];
  if (!one.status) {
    const seconds = master?.status.followers_seconds[one.id];
    const contact = seconds === undefined ? "–" : `silent for ${duration(seconds)}`;
    return [["Master seen", contact, seconds > SILENT_SECONDS], behind];
  }
  const row = [...times.seconds.values()].findLast((rows) => one.id in rows)?.[one.id];
  return [
    ["Master seen", ...masterContact(one, master)],
    behind,
    ["Committed", number(one.status.commit_sequence), false],
    ["Disk p99", duration(row?.sync_p99), row?.sync_p99 > SLOW_SECONDS],
    ["Loop lag p99", duration(row?.lag_p99), row?.lag_p99 > SLOW_SECONDS],
    ["Running for", duration(one.status.running_seconds), false],
  ];
}

/** Return a member's role as the others see it; as `ClusterView` does. */
function roleWithoutStatus({ id, hasListener = true }, master) {
  if (master) {
    const { followers, followers_seconds: seconds, connection_errors: errors = {} } = master.status;
    return followers[id] && seconds[id] <= SILENT_SECONDS && !(id in errors) ? "connected" : "unreachable";
  }
  const follower = [...members.values()].find(({ status }) => status?.master?.id === id)?.status;
  if (follower) return (follower.master_seconds ?? Infinity) <= SILENT_SECONDS ? "master" : "unreachable";
  return hasListener ? "unreachable" : "unknown";
}

function drawMember(one, master) {
  const row = make("tr", "");
  const name = make("th", "");
  [row.role, name.role] = ["row", "rowheader"]; // the narrow layout removes implicit table roles
  const dot = make("span", "", "dot");
  dot.style.setProperty("--own", one.colour);
  name.append(dot, one.id, " ", make("small", one.seat?.address ?? ""));
  const role = make("td", "");
  role.role = "cell";
  const word = one.status?.stopped ? "stopped" : (one.status?.role ?? roleWithoutStatus(one, master));
  role.append(make("span", word, `role ${word}`));
  row.append(name, role);
  for (const [head, text, bad] of cells(one, master)) {
    const cell = make("td", text, `${head === "Master seen" ? "" : "number"} ${bad ? "bad" : ""}`);
    cell.dataset.head = head;
    cell.role = "cell";
    row.append(cell);
  }
  if (!one.status) {
    const why = make("td", one.silent ? `no status: ${one.silent}` : "", "why");
    why.colSpan = 4;
    why.role = "cell";
    row.append(why);
  }
  return row;
}

/** Return the notices, newest first. Equal, nearly simultaneous notices of members are merged. */
function mergedNotices() {
  notices = notices.sort((a, b) => b.time - a.time).slice(0, KEPT_NOTICES);
  const merged = [];
  for (const notice of notices) {
    const same = merged.find(
      ({ text, time }) => text === notice.text && time - notice.time < SAME_SECONDS,
    );
    if (same) same.ids.add(notice.member);
    else merged.push({ ...notice, ids: new Set([notice.member]) });
  }
  return merged;
}

/** Name the members that reported a notice, as "all" or "all but x" where that is shorter. */
function reporters(ids, all) {
  const others = all.map(({ id }) => id).filter((id) => !ids.has(id));
  if (ids.size > 2 && others.length < 2) return ["all", ...others].join(" but ");
  return [...ids].sort().join(", ");
}

function drawNotices(all) {
  const merged = mergedNotices();
  const list = byId("events");
  const latest = `${notices[0]?.time} ${notices.length} ${all.length}`;
  if (list.dataset.latest === latest) return;
  list.dataset.latest = latest;
  list.replaceChildren(
    ...merged.map(({ time, ids, level, text }) => {
      const line = make("li", "");
      const when = new Date(1000 * time);
      const clock = make("time", when.toLocaleTimeString("en-GB"));
      clock.dateTime = when.toISOString();
      line.append(clock, make("b", reporters(ids, all)), make("span", text, level));
      return line;
    }),
  );
}

function draw() {
  discardOutdated();
  const all = allMembers();
  const master = masterOf(all);
  const moments = times.latest(Number(document.forms.spans.span.value));
  drawHead(all, master, moments.length ? changesPerSecond(moments.at(-1)) : null);
  const links = master && { id: master.id, lastContact: master.status.followers_seconds };
  setText(byId("links-text"), drawLinks(byId("links"), all, links));
  byId("members").replaceChildren(...all.map((one) => drawMember(one, master)));
  charts.draw(moments, all);
  if (localId) drawStore(members.get(localId)?.status);
  drawClass(all, master, localId);
  drawNotices(all);
  drawConnection();
}

let waiting = false;

function drawSoon() {
  if (waiting) return;
  waiting = true;
  setTimeout(() => {
    waiting = false;
    draw();
  }, 100);
}

/** Show the connection's state. Stale data must never look healthy. */
function drawConnection() {
  const stale = isBroken || Date.now() - receivedAt > STALE_SECONDS * 1000;
  document.body.classList.toggle("stale", stale);
  if (!stale) {
    setText(byId("connection"), "live");
    return;
  }
  byId("headline").className = "headline";
  setText(byId("verdict"), "No connection to this member");
  const since = new Date(receivedAt).toLocaleTimeString("en-GB");
  setText(byId("connection"), `last updated at ${since}`);
  document.title = `⚠ ${byId("cluster").textContent}: no connection`;
}

async function choose() {
  const found = await (await fetch("status")).json();
  const names = found.map(({ cluster }) => cluster);
  byId("choice").hidden = names.length < 2;
  byId("clusters").replaceChildren(...names.map((name) => make("option", name)));
}

byId("clusters").addEventListener("change", (event) => change(event.target.value));
byId("spans").addEventListener("change", draw);
addEventListener("resize", drawSoon);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawSoon);
setInterval(drawConnection, 250);
listen();
choose();
