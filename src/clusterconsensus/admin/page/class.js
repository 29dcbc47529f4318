// The section of a replicated class: its timers, outboxes, methods and watches.
// It shows names from the code and counts, but no data of the state.

import { duration, number } from "./charts.js";
import { byId, make, patch, setText } from "./dom.js";

/** The thresholds of the findings, as in monitoring/class_health.py. */
const TOLERATED_TIMER_FAILURES = 5;
const STUCK_OUTBOX_SECONDS = 60;

function timerState({ consecutive_failures: failures, problem }) {
  if (!failures) return make("span", "ok");
  if (failures > TOLERATED_TIMER_FAILURES) return make("span", `keeps failing: ${problem}`, "bad");
  return make("span", `has failed: ${problem}`);
}

function outboxState({ has_handler: hasHandler, oldest_seconds: seconds, problem, ...counts }) {
  if (!hasHandler) return make("span", "no handler", "bad");
  if (seconds > STUCK_OUTBOX_SECONDS) return make("span", `stuck: ${problem}`, "bad");
  if (!counts.pending) return make("span", "ok");
  if (counts.consecutive_failures) return make("span", problem ? `failing: ${problem}` : "failing", "bad");
  return make("span", counts.performed ? "ok" : "no result yet"); // as after a failover
}

/** The table for each field of a status: the heading of the names, and the further columns. Each
 * column is [heading, a function that returns a cell's content, CSS classes]. */
const TABLES = {
  timers: {
    title: "Timer",
    columns: [
      ["State", timerState, "wide"],
      ["Calls", (timer) => number(timer.calls), "number"],
      ["Failures", (timer) => number(timer.failures), "number"],
      ["Pause", (timer) => duration(timer.backoff_seconds || null), "number"],
    ],
  },
  outboxes: {
    title: "Outbox",
    columns: [
      ["State", outboxState, "wide"],
      ["Pending", (outbox) => number(outbox.pending), "number"],
      ["Performed", (outbox) => number(outbox.performed), "number"],
      ["Failures", (outbox) => number(outbox.failures), "number"],
      ["Oldest item", (outbox) => duration(outbox.oldest_seconds || null), "number"],
    ],
  },
  methods: {
    title: "Method",
    columns: [
      ["Calls", (method) => number(method.calls), "number"],
      ["Refusals", (method) => number(method.refusals), "number"],
      ["Exceptions", ({ exceptions }) => make("span", number(exceptions), exceptions ? "bad" : ""), "number"],
    ],
  },
};

/** Create an element with children. The narrow layout removes the implicit roles of a table. */
function withRole(tag, role, children, classes = "") {
  const element = Object.assign(make(tag, "", classes), { role });
  element.append(...children);
  return element;
}

function row(name, statistics, { title, columns }) {
  const header = withRole("th", "rowheader", [name]);
  header.dataset.head = title;
  const cells = columns.map(([heading, content, classes]) => {
    const cell = withRole("td", "cell", [content(statistics)], classes);
    cell.dataset.head = heading;
    return cell;
  });
  return withRole("tr", "row", [header, ...cells]);
}

function drawTable(card, layout, statisticsByName) {
  const rows = Object.entries(statisticsByName).map(([name, each]) => row(name, each, layout));
  const headings = layout.columns.map(([heading, , classes]) => make("th", heading, classes));
  const head = withRole("thead", "rowgroup", [withRole("tr", "row", [make("th", layout.title), ...headings])]);
  card.hidden = !rows.length;
  patch(card, [withRole("table", "table", [head, withRole("tbody", "rowgroup", rows)])]);
}

/** Update the section, or hide it for other states. It shows the master's view if possible, because
 * only the master runs timers and outboxes. */
export function drawClass(all, master, localId) {
  const reporting = all.filter(({ status }) => status?.state_class);
  const source = reporting.find((one) => one === master) ?? reporting.find(({ id }) => id === localId);
  byId("class").hidden = !source;
  if (!source) return;
  const { status } = source;
  const isMaster = source === master;
  const counted = `Counted by ${source.id} since its start ${duration(status.running_seconds)} ago.`;
  const caveat = isMaster ? "" : " It is not the master, so it does not know whether timers and outboxes work.";
  setText(byId("class-source"), counted + caveat);
  setText(byId("class-name"), status.state_class);
  const newest = Math.max(...reporting.map((one) => one.status.declared_version));
  const waiting = newest > status.state_version ? ` (${newest} is being deployed)` : "";
  setText(byId("class-version"), `${status.state_version}${waiting}`);
  setText(byId("class-watches"), number(all.reduce((sum, one) => sum + (one.status?.watches ?? 0), 0)));
  for (const [field, layout] of Object.entries(TABLES)) {
    const columns = layout.columns.filter(([heading]) => isMaster || heading !== "State");
    drawTable(byId(`class-${field}`), { ...layout, columns }, status[field]);
  }
}
