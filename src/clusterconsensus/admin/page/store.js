// The store section: paginated listings of queues, jobs, schedules, locks and leases, and its size.

import { duration, number } from "./charts.js";
import { byId, make, patch, setText } from "./dom.js";

const ROWS = 10;
/** The card of dead letters offers about this many queues. The filter reaches the others. */
const OFFERED_QUEUES = 1000;
/** The card of queues sorts about this many. The filter reaches the others. */
const SORTED_QUEUES = 10000;
/** MAX_ROWS of calls/listings.py. */
const MAX_ROWS = 1000;
const REFRESH_MS = 2000;
const TIMEOUT_MS = 15000;
/** A listing that is slow twice in a row pauses this many times as long, to limit the load. */
const PAUSE_FACTOR = 20;
const MAX_PAUSE_MS = 30000;
/** Each page of leases examines all lease ids, so with more leases the listing starts collapsed. */
const MANY_LEASES = 10000;
const OVERDUE_SECONDS = 5;
const LATE_SECONDS = 300;
const QUOTA_WARNING_PERCENT = 80;
const KINDS = { rwlock: "read-write lock", semaphore: "semaphore" };

function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return power ? `${(bytes / 1024 ** power).toFixed(1)} ${" KMGT"[power]}iB` : `${bytes} B`;
}

/** Return a line of text, followed by a note in small print. */
function line(text, note = "", classes = "") {
  const element = make("div", text, classes);
  if (note) element.append(" ", make("small", note));
  return element;
}

const omitted = (count) => (count ? [line("", `and ${number(count)} more`)] : []);

function holders(row) {
  const lines = row.holders.map(({ owner, value, token }) =>
    line(owner || "unknown", `${value ? `${value} · ` : ""}token\u00a0${token}`),
  );
  return [...lines, ...omitted(row.holder_count - lines.length)];
}

const ages = (row) => row.holders.map((holder) => line(duration(holder.age_seconds)));

function waiters({ waiter_count: count, waiters: [first] }) {
  return line(number(count), first?.owner && `next: ${first.owner}`);
}

function lastRun({ state, started }, now) {
  const isBad = ["failed", "interrupted", "invalid"].includes(state);
  const note = started && `started ${duration(Math.max(0, now - started))} ago`;
  return line(state === "new" ? "none yet" : state, note, isBad ? "bad" : "");
}

function nextRun({ next, state }, now) {
  if (next === null) return "–";
  if (next > now) return `in ${duration(next - now)}`;
  if (now - next < OVERDUE_SECONDS) return "now";
  return line(`overdue by ${duration(now - next)}`, "", state === "running" ? "" : "bad");
}

function oldestReady({ oldest_ready_seconds: age }) {
  return line(duration(age), "", age > LATE_SECONDS ? "bad" : "");
}

function failure({ time, host }, now) {
  return line(time ? `${duration(Math.max(0, now - time))} ago` : "–", host);
}

/** Describe a queue entry: a task by its name and id, and any other by its value. */
function entry({ name, value, task_name: task, task_id: id }) {
  const ids = [...(id ? [`task\u00a0${id}`] : []), `entry\u00a0${name}`];
  return [line(id ? task : value), ...ids.map((text) => make("small", text))];
}

const leaseKeys = (row) => [
  ...row.keys.map((key) => line(key)),
  ...omitted(row.key_count - row.keys.length),
];

/** A column is a heading, a function that returns a cell's content, and optionally a CSS class. */
const SECTIONS = {
  queues: {
    title: "Queues",
    empty: "All queues are empty.",
    columns: [
      ["Name", (row) => row.name],
      ["Ready", (row) => number(row.ready), "number"],
      ["Oldest ready", oldestReady, "number"],
      ["Taken", (row) => number(row.taken), "number"],
      ["Delayed", (row) => number(row.delayed), "number"],
      ["Dead letters", (row) => line(number(row.dead), "", row.dead ? "bad" : ""), "number"],
    ],
  },
  schedules: {
    title: "Schedules",
    empty: "There are no schedules.",
    columns: [
      ["Name", (row) => line(row.name, row.rule)],
      ["Last run", lastRun, "wide"],
      ["Runner", (row) => row.owner || "–"],
      ["Next run", nextRun, "number"],
    ],
  },
  running: {
    title: "Running jobs",
    empty: "No job is running.",
    columns: [
      ["Job", entry],
      ["Queue", (row) => row.queue],
      ["Host", (row) => row.host || "unknown"],
      ["Running for", (row) => duration(row.age_seconds), "number"],
    ],
  },
  "dead-letters": {
    title: "Dead letters",
    empty: "This queue has no dead letters.",
    hint: ["To requeue them: ", "clusterconsensus store requeue NAME"],
    columns: [
      ["Entry", entry],
      ["Last error", (row) => line(row.error || "not recorded", "", "reason"), "wide"],
      ["Failed", failure],
      ["Tries", (row) => (row.tries ? number(row.tries) : "–"), "number"],
    ],
  },
  locks: {
    title: "Locks",
    empty: "No lock is held.",
    hint: ["To break a lock: ", "clusterconsensus store break-lock NAME"],
    columns: [
      ["Name", (row) => line(row.name, KINDS[row.kind])],
      ["Holder", holders, "wide"],
      ["Held for", ages, "number"],
      ["Waiters", waiters],
    ],
  },
  leaders: {
    title: "Leaders",
    empty: "No election has a leader.",
    columns: [
      ["Election", (row) => row.name],
      ["Leader", holders, "wide"],
      ["Leading for", ages, "number"],
      ["Waiters", waiters],
    ],
  },
  leases: {
    title: "Leases",
    empty: "There are no leases.",
    columns: [
      ["Id", (row) => make("code", row.id)],
      ["Owner", (row) => row.owner || "–"],
      ["Time left", (row) => line(duration(row.seconds_left), `of ${duration(row.ttl)}`), "number"],
      ["Keys", leaseKeys, "wide"],
    ],
  },
};

/** A card that shows one page of a listing, and refreshes it while the card is open. */
class Listing {
  constructor(name, cluster, isOpen) {
    Object.assign(this, SECTIONS[name], { name, cluster, cursors: [], next: "" });
    this.isFiltered = name !== "leases";
    this.card = byId("listing").content.firstElementChild.cloneNode(true);
    Object.assign(this.card, { id: name, open: isOpen });
    this.part("summary").textContent = this.title;
    if (this.hint) this.part(".hint").append(this.hint[0], make("code", this.hint[1]));
    for (const [heading, , classes] of this.columns) {
      this.part("thead tr").append(Object.assign(make("th", heading, classes), { scope: "col" }));
    }
    this.part(".previous").addEventListener("click", () => this.go(this.cursors.slice(0, -1)));
    this.part(".next").addEventListener("click", () => {
      if (this.next) this.go([...this.cursors, this.next]);
    });
    this.card.addEventListener("toggle", () => this.refresh()); // also fires if it starts open
  }

  part(selector) {
    return this.card.querySelector(selector);
  }

  /** Show the page that these cursors lead to; none for the first page. */
  go(cursors) {
    Object.assign(this, { cursors, next: "" });
    this.refresh();
  }

  /** Return a page of any listing of this store, or throw the member's error. */
  async request(name, parameters, signal) {
    const query = new URLSearchParams({ cluster: this.cluster, consistency: "local", ...parameters });
    const page = await (await fetch(`store/${name}?${query}`, { signal })).json();
    if (!page.rows) throw new Error(page.detail);
    return page;
  }

  /** Return the pages of a listing as one, until it has about `count` rows. */
  async requestMany(name, prefix, count, signal) {
    const rows = [];
    let page = { next: "" };
    do {
      page = await this.request(name, { prefix, cursor: page.next, limit: MAX_ROWS }, signal);
      rows.push(...page.rows);
    } while (page.next && rows.length < count);
    return { ...page, rows };
  }

  /** Return the page that this card shows. */
  load(prefix, signal) {
    return this.request(this.name, { prefix, limit: ROWS, cursor: this.cursors.at(-1) ?? "" }, signal);
  }

  async refresh() {
    clearTimeout(this.timer);
    if (!this.card.open || !this.card.isConnected || document.hidden) return;
    const began = performance.now();
    const prefix = this.isFiltered ? byId("prefix").value : "";
    const loading = this.load(prefix, AbortSignal.timeout(TIMEOUT_MS));
    this.latest = loading;
    const page = await loading.catch((error) => ({ detail: error.message }));
    if (this.latest !== loading) return;
    this.card.classList.toggle("failed", !page.rows);
    if (page.rows) this.draw(page, prefix);
    else setText(this.part(".message"), `Failed to load: ${page.detail}`);
    const took = performance.now() - began;
    const pause = Math.min(MAX_PAUSE_MS, PAUSE_FACTOR * Math.min(took, this.took ?? 0));
    this.took = page.rows ? took : 0;
    this.timer = setTimeout(() => this.refresh(), Math.max(REFRESH_MS, pause));
  }

  draw({ rows, next, time, note = "" }, prefix) {
    this.next = next;
    const isPaged = Boolean(next || this.cursors.length);
    const empty = isPaged ? "This page is empty." : prefix ? "No name matches." : this.empty;
    setText(this.part(".message"), rows.length ? note : empty);
    patch(this.part("tbody"), rows.map((row) => this.drawRow(row, time)));
    this.part("table").hidden = !rows.length;
    this.part("footer").hidden = !isPaged && !(rows.length && this.hint);
    this.part(".pager").hidden = !isPaged;
    setText(this.part(".pager span"), `Page ${this.cursors.length + 1}`);
    this.part(".previous").disabled = !this.cursors.length;
    this.part(".next").disabled = !next;
  }

  drawRow(row, time) {
    const element = Object.assign(make("tr"), { role: "row" });
    this.columns.forEach(([heading, content, classes], index) => {
      const cell = make(index ? "td" : "th", "", classes);
      cell.role = index ? "cell" : "rowheader";
      cell.dataset.head = heading;
      cell.append(...[content(row, time)].flat());
      element.append(cell);
    });
    return element;
  }
}

const entries = ({ ready, taken, delayed, dead }) => ready + taken + delayed + dead;

/** The card of queues, with the largest backlog first. Its cursors are offsets in that order. */
class Queues extends Listing {
  constructor(cluster) {
    super("queues", cluster, true);
  }

  async load(prefix, signal) {
    const start = this.cursors.at(-1) ?? 0;
    const end = start + ROWS;
    const { rows, next, time } = await this.requestMany(this.name, prefix, SORTED_QUEUES, signal);
    rows.sort((a, b) => b.ready - a.ready || entries(b) - entries(a));
    const note = next && `These are the first ${number(rows.length)} queues by name. Use the filter for the others.`;
    return { rows: rows.slice(start, end), next: end < rows.length ? end : "", time, note };
  }
}

/** The card of one queue's dead letters. It is hidden while no queue has any. */
class DeadLetters extends Listing {
  constructor(cluster) {
    super("dead-letters", cluster, true);
    this.card.hidden = true;
    this.part(".queue").hidden = false;
    this.part("select").addEventListener("change", () => {
      this.part("tbody").replaceChildren(); // the rows must not appear under another queue's name
      this.part("table").hidden = this.part("footer").hidden = true;
      setText(this.part(".message"), "Loading …");
      this.go([]);
    });
  }

  async load(prefix, signal) {
    const { rows: queues } = await this.requestMany("failed-queues", prefix, OFFERED_QUEUES, signal);
    const kept = queues.find(({ id }) => id === this.part("select").value);
    const chosen = kept ?? queues[0];
    if (!chosen) return { rows: [], next: "", queues };
    const cursors = kept ? this.cursors : [];
    const parameters = { queue_id: chosen.id, limit: ROWS, cursor: cursors.at(-1) ?? "" };
    return { ...(await this.request(this.name, parameters, signal)), queues, chosen, cursors };
  }

  draw({ queues, chosen, cursors = [], ...page }) {
    const select = this.part("select");
    patch(select, queues.map(({ name, id }) => new Option(name, id)));
    select.value = chosen?.id;
    this.cursors = cursors;
    this.card.hidden = !chosen;
    super.draw(page, "");
  }
}

let listings = [];

function makeListing(name, cluster, usage) {
  if (name === "queues") return new Queues(cluster);
  if (name === "dead-letters") return new DeadLetters(cluster);
  return new Listing(name, cluster, name !== "leases" || usage.leases <= MANY_LEASES);
}

function drawUsage(usage) {
  const percent = usage.quota_used_percent;
  const quota = usage.quota_bytes ? `${percent} % of ${size(usage.quota_bytes)}` : "none";
  setText(byId("store-quota"), quota);
  byId("store-quota").className = percent > QUOTA_WARNING_PERCENT ? "bad" : "";
  Object.assign(byId("store-meter"), { value: percent ?? 0, hidden: !usage.quota_bytes });
  setText(byId("store-size"), size(usage.size_bytes));
  setText(byId("store-history"), size(usage.history_bytes));
  setText(byId("store-keys"), number(usage.keys));
  setText(byId("store-leases"), number(usage.leases));
}

/** Update the section from the status of the member that serves the page; hide it for other states. */
export function drawStore(status) {
  const usage = status?.store;
  const cluster = usage?.size_bytes === undefined ? undefined : status.cluster;
  byId("store").hidden = byId("store-link").hidden = !cluster;
  if (cluster !== listings[0]?.cluster) {
    listings = Object.keys(cluster ? SECTIONS : {}).map((name) => makeListing(name, cluster, usage));
    byId("listings").replaceChildren(...listings.map(({ card }) => card));
  }
  if (!cluster) return;
  drawUsage(usage);
  const warning = status.master ? "" : " It has no master, so this may be out of date.";
  setText(byId("store-source"), `As seen by member ${status.member.id}.${warning}`);
  byId("store-source").classList.toggle("bad", !status.master);
}

byId("prefix").addEventListener("input", () => {
  for (const listing of listings) if (listing.isFiltered) listing.go([]);
});
document.addEventListener("visibilitychange", () => {
  for (const listing of listings) listing.refresh();
});
