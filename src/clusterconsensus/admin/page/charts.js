// Line charts of the members' recent history, with one point per second.

import uPlot from "./uplot.js";

const KEPT_SECONDS = 900;
const SHORTEST_SECONDS = 60;
const HEIGHT = 150;
const NARROWEST = 3;
const FRESH_SECONDS = 3;
/** Possible seconds between time labels, dense enough that two labels always fit. */
const CLOCK_STEPS = [5, 10, 15, 20, 30, 45, 60, 90, 120, 180, 240, 300, 360];
/** Possible steps between the labels of an integer axis. */
const WHOLE_STEPS = Array.from({ length: 16 }, (_, power) =>
  [1, 2, 5].map((digit) => digit * 10 ** power),
).flat();

/** Format a duration in the most readable unit. */
export function duration(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds === 0) return "0";
  if (seconds < 0.01) return `${(1000 * seconds).toFixed(1)} ms`;
  if (seconds < 1) return `${Math.round(1000 * seconds)} ms`;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 60) return `${Math.round(seconds)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 86400) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} d`;
}

/** Format an integer, with thin spaces between thousands. */
export function number(value) {
  if (value === null || value === undefined) return "–";
  return Math.round(value)
    .toString()
    .replace(/\B(?=(\d{3})+$)/g, "\u2009");
}

/** The measurements of all members, indexed by second. */
export class Times {
  constructor() {
    this.seconds = new Map();
  }

  /** Record one row of a member's measurements. */
  add(member, row) {
    const second = Math.round(row.time);
    if (!this.seconds.has(second)) this.seconds.set(second, {});
    this.seconds.get(second)[member] = row;
  }

  /** Return the members' rows for each of the last `span` seconds, or fewer if the history is
 *   shorter. Sampling is not exact, so a second without a row uses that of the second before. */
  latest(span) {
    if (!this.seconds.size) return [];
    const last = Math.max(...this.seconds.keys());
    for (const second of this.seconds.keys()) {
      if (second < last - KEPT_SECONDS) this.seconds.delete(second);
    }
    const oldest = Math.min(...this.seconds.keys());
    const length = Math.min(span, Math.max(SHORTEST_SECONDS, last - oldest));
    let instance = 0;
    return Array.from({ length: length + 1 }, (_, index) => {
      const second = last - length + index;
      const rows = { ...this.seconds.get(second - 1), ...this.seconds.get(second) };
      const reported = Object.values(rows);
      const master = reported.find((row) => row.master)?.master;
      const latest = Math.max(0, ...reported.map((row) => row.instance));
      const elected = instance > 0 && latest > instance;
      instance = Math.max(instance, latest);
      return { second, rows, master, isUnsettled: elected || (reported.length > 0 && !master) };
    });
  }
}

/** Return a function that reads a field's maximum over all members. */
const most = (key) => (moment) => {
  const found = Object.values(moment.rows).map((row) => row[key]);
  return found.some((value) => value !== null) ? Math.max(...found) : null;
};
/** Return the master's apply rate, or else the lowest: a restarted member replays old changes. */
export const changesPerSecond = ({ rows, master }) => {
  const reported = rows[master] ? [rows[master]] : Object.values(rows);
  return reported.length ? Math.min(...reported.map((row) => row.changes_per_second)) : null;
};
const own = (key) => (id) => (moment) => moment.rows[id]?.[key];
const behind = (id) => (moment) =>
  id === moment.master ? 0 : moment.rows[moment.master]?.behind[id];

/** The charts. `lines` are cluster-wide series, as [name, colour, value function, optional scale].
 * `each` creates one series per member. */
const CHARTS = [
  {
    title: "Changes per second",
    format: number,
    lines: [["", "--text", changesPerSecond]],
  },
  {
    title: "Commit latency",
    format: duration,
    lines: [
      ["median", "--soft", most("commit_median")],
      ["p99", "--text", most("commit_p99")],
    ],
  },
  { title: "Entries behind the master", format: number, each: behind },
  {
    title: "Committed sequence and ballot number",
    format: number,
    lines: [
      ["sequence", "--text", most("committed")],
      ["ballot", "--member-1", most("instance"), "instance"],
    ],
  },
  { title: "Disk write and sync, p99", format: duration, each: own("sync_p99") },
  { title: "Event loop lag, p99", format: duration, each: own("lag_p99") },
];

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name);

/** Shade the seconds without a master or with an election. */
function shade(plot, moments) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.fillStyle = colour("--shade");
  for (const { second } of moments.filter(({ isUnsettled }) => isUnsettled)) {
    const left = Math.max(plot.valToPos(second - 0.5, "x", true), bbox.left);
    const right = Math.min(plot.valToPos(second + 0.5, "x", true), bbox.left + bbox.width);
    const width = Math.max(right - left, NARROWEST);
    ctx.fillRect(left, bbox.top, width, bbox.height);
  }
  ctx.restore();
}

class Chart {
  constructor(element, description, members) {
    this.description = description;
    this.moments = [];
    this.lines =
      description.lines ??
      members.map(({ id, variable }) => [id, variable, description.each(id)]);
    this.card = document.createElement("div");
    this.card.className = "card chart";
    const title = document.createElement("h3");
    title.textContent = description.title;
    this.legend = document.createElement("ul");
    this.legend.className = "legend";
    this.values = this.lines.map(([name, variable]) => {
      const [entry, dot, value] = ["li", "span", "b"].map((tag) => document.createElement(tag));
      dot.className = "dot";
      dot.style.setProperty("--own", `var(${variable})`);
      entry.append(dot, name ? `${name} ` : "", value);
      this.legend.append(entry);
      return value;
    });
    this.canvas = document.createElement("div");
    this.canvas.setAttribute("aria-hidden", "true"); // the legend has the values as text
    this.card.append(title, this.legend, this.canvas);
    element.append(this.card);
    this.plot = new uPlot(this.options(), [[], ...this.lines.map(() => [])], this.canvas);
  }

  options() {
    const { format } = this.description;
    const axis = {
      stroke: () => colour("--soft"),
      grid: { stroke: () => colour("--line"), width: 1 },
      ticks: { show: false },
      font: "11px system-ui, sans-serif",
    };
    const clock = (seconds) => new Date(1000 * seconds).toLocaleTimeString("en-GB");
    const scales = { x: { time: true }, y: { range: fromZero } };
    const axes = [
      { ...axis, space: 56, size: 24, incrs: CLOCK_STEPS, values: (_, splits) => splits.map(clock) },
      { ...axis, space: 34, size: 58, values: (_, splits) => splits.map(format) },
    ];
    if (format === number) axes[1].incrs = WHOLE_STEPS;
    if (this.lines.some((line) => line[3])) {
      scales.y = { range: (_, low, high) => around(low, high) };
      scales.instance = { range: (_, low, high) => around(low, high) };
      const grid = { show: false };
      axes.push({ ...axes[1], grid, scale: "instance", side: 1, size: 34 });
    }
    return {
      width: this.width(),
      height: HEIGHT,
      padding: [8, 24, 0, 0],
      legend: { show: false },
      cursor: { sync: { key: "times" }, drag: { x: false, y: false }, points: { size: 6 } },
      scales,
      axes,
      series: [
        {},
        ...this.lines.map(([, variable, , scale]) => ({
          scale: scale ?? "y",
          stroke: () => colour(variable),
          width: 1.5,
          points: { show: false },
        })),
      ],
      hooks: {
        drawClear: [(plot) => shade(plot, this.moments)],
        setCursor: [() => this.updateLegend()],
      },
    };
  }

  width() {
    return Math.max(200, this.canvas.clientWidth);
  }

  draw(moments) {
    this.moments = moments;
    const columns = this.lines.map(([, , read]) => bridged(moments.map(read)));
    this.plot.setData([moments.map(({ second }) => second), ...columns]);
    if (this.plot.width !== this.width()) {
      this.plot.setSize({ width: this.width(), height: HEIGHT });
    }
    this.updateLegend();
  }

  /** Show the values under the cursor in the legend, or else the latest ones. */
  updateLegend() {
    const at = this.plot?.cursor.idx ?? null;
    this.values.forEach((element, index) => {
      const column = this.plot?.data[index + 1] ?? [];
      const value = at === null ? column.at(-1) : column[at];
      const text = this.description.format(value);
      if (element.textContent !== text) element.textContent = text;
    });
  }
}

/** Fill gaps of up to FRESH_SECONDS with the previous value. */
function bridged(column) {
  let known = -Infinity;
  return column.map((value, at) => {
    if (value !== null && value !== undefined) known = at;
    return at - known <= FRESH_SECONDS ? column[known] : null;
  });
}

function fromZero(_, low, high) {
  return [0, high > 0 ? 1.1 * high : 1];
}

function around(low, high) {
  if (low === null) return [0, 1];
  const room = Math.max(1, 0.1 * (high - low));
  return [Math.max(0, low - room), high + room];
}

/** All charts. They are rebuilt when the membership changes. */
export class Charts {
  constructor(element) {
    this.element = element;
    this.charts = [];
    this.known = "";
  }

  draw(moments, members) {
    const names = members.map(({ id }) => id).join();
    if (names !== this.known || !this.charts.length) {
      this.known = names;
      this.element.replaceChildren();
      this.charts = CHARTS.map((description) => new Chart(this.element, description, members));
    }
    if (moments.length) for (const chart of this.charts) chart.draw(moments);
  }
}
