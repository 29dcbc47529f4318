// The connectivity diagram: the members on a circle, with a line from the master to each follower.

import { duration } from "./charts.js";

const MIDDLE = { x: 130, y: 90 };
const RADIUS = 64;
const LETTERS = 4;
export const SILENT_SECONDS = 3;

function shape(name, attributes, text = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.textContent = text;
  return made;
}

/** Split an id into numbers, words and separators. */
const parts = (id) => id.match(/\d+|\p{L}+|./gu);

/** Return the ids without their common prefix and suffix. */
function differences(ids) {
  const left = ids.map(parts);
  for (const [end, cut] of [[0, "shift"], [-1, "pop"]]) {
    while (left.every((own) => own.length > 1 && own.at(end) === left[0].at(end))) {
      for (const own of left) own[cut]();
    }
  }
  return left.map((own) => own.join(""));
}

const begin = (id) => (id.length > LETTERS ? `${id.slice(0, LETTERS - 1)}…` : id);
const end = (id) => (id.length > LETTERS ? `…${id.slice(1 - LETTERS)}` : id);

/**
 * Return short, distinct labels for the members. Tries the starts of the ids, their differing parts
 * and their ends, and falls back to their row numbers in the table.
 *
 * @param {string[]} ids
 * @returns {string[]}
 */
export function labels(ids) {
  const tries = [ids.map(begin), differences(ids).map(begin), ids.map(end)];
  const found = tries.find((texts) => new Set(texts).size === ids.length);
  return found ?? ids.map((_, index) => `${index + 1}`);
}

/**
 * Draw the members.
 *
 * @param {SVGElement} element the element to draw in
 * @param {{id: string, colour: string}[]} members in display order
 * @param {?{id: string, lastContact: Object<string, number>}} master the master, with the seconds
 *     since each follower's last response
 * @returns {string} a description for screen readers
 */
export function drawLinks(element, members, master) {
  const at = {};
  members.forEach(({ id }, index) => {
    const angle = (2 * Math.PI * index) / members.length - Math.PI / 2;
    const radius = members.length > 1 ? RADIUS : 0;
    at[id] = {
      x: MIDDLE.x + radius * 1.3 * Math.cos(angle),
      y: MIDDLE.y + radius * Math.sin(angle) + (members.length === 3 ? 14 : 0),
    };
  });
  const lines = [];
  const silent = {};
  const words = [];
  for (const { id } of master ? members : []) {
    const seconds = master.lastContact[id];
    if (id === master.id || seconds === undefined || !at[master.id]) continue;
    const broken = seconds > SILENT_SECONDS;
    const [from, to] = [at[master.id], at[id]];
    const ends = { x1: from.x, y1: from.y, x2: to.x, y2: to.y };
    lines.push(shape("line", { ...ends, class: broken ? "broken" : "connected" }));
    if (broken) silent[id] = duration(seconds);
    words.push(`${id} ${broken ? `has been silent for ${silent[id]}` : "is connected"}`);
  }
  const texts = labels(members.map(({ id }) => id));
  const nodes = members.map(({ id, colour }, index) => {
    const { x, y } = at[id];
    const leads = master?.id === id;
    const circle = shape("circle", { cx: x, cy: y, r: 21, class: leads ? "leads" : "" });
    circle.style.setProperty("--own", colour);
    circle.style.stroke = colour;
    const node = shape("g", {});
    node.append(shape("title", {}, id), circle);
    node.append(shape("text", { x, y: silent[id] ? y - 5 : y }, texts[index]));
    if (silent[id]) node.append(shape("text", { x, y: y + 9, class: "time" }, silent[id]));
    return node;
  });
  element.replaceChildren(...lines, ...nodes);
  return master ? `${master.id} is master. ${words.join(", ")}.` : "There is no master.";
}
