// The building blocks of all sections: elements, tables, numbers and times.

const byId = (id) => document.getElementById(id);

// Strings become text nodes, so a name can never become markup. Falsy attributes and children are
// left out, so callers can write `condition && child`.
function element(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value) node.setAttribute(name, value);
  }
  node.append(...children.filter(Boolean));
  return node;
}

// Replaces the children of `parent`. It changes only what differs, so that focus, selected text and
// a click in progress outlast a refresh.
function update(parent, ...children) {
  const oldNodes = [...parent.childNodes];
  const newNodes = children.filter(Boolean).map((child) => child instanceof Node ? child : new Text(child));
  newNodes.forEach((node, index) => {
    const old = oldNodes[index];
    if (old?.open) node.open = true; // Keep a <details> element open if the user has opened it.
    // Shallow clones compare only the tag and the attributes. If these are equal, keep the node.
    if (!old) parent.append(node);
    else if (!old.cloneNode().isEqualNode(node.cloneNode())) old.replaceWith(node);
    else if (!old.isEqualNode(node)) update(old, ...node.childNodes);
  });
  oldNodes.slice(newNodes.length).forEach((node) => node.remove());
}

// A tone is a CSS class that sets a colour, such as "error". The name of a state is one too.
const state = (word) => element("span", { class: `state ${word}` }, word);
const toned = (tone, text) => element("strong", { class: `toned ${tone}` }, text);
const tag = (text) => element("span", { class: "tag" }, text);
const code = (text) => element("code", {}, text);
const small = (...parts) => element("small", {}, ...parts);
const empty = (text) => element("p", { class: "empty" }, text);
const spaced = (...parts) => element("span", {}, ...parts.filter(Boolean).flatMap((part) => [part, " "]));

// The names of the lists in which the user has clicked "Show more"; `main.js` adds to this set.
const unfolded = new Set();
const unfoldButton = (list, text) =>
  element("button", { type: "button", class: "link", "data-unfold": list }, text);

// A column is [title, CSS class]. On a phone, `number` and `labelled` cells show the title in front.
// The first cell is the row's heading.
function row(columns, cells) {
  return element("tr", {}, ...cells.map((cell, index) => {
    const [title, kind = ""] = columns[index];
    const label = /number|labelled/.test(kind) && title.toLowerCase();
    return element(index ? "td" : "th", { class: kind, scope: !index && "row", "data-label": label }, cell);
  }));
}

// A row across all columns, such as one that explains the row above it.
const noteRow = (columns, tone, content) =>
  element("tr", { class: `why ${tone}` }, element("td", { colspan: columns.length }, content));

// Rows below a heading of their own, such as the backends of a pool.
function group(columns, heading, rows) {
  const title = element("th", { colspan: columns.length, scope: "rowgroup" }, heading);
  return element("tbody", { class: "grouped" }, element("tr", { class: "group" }, title), ...rows);
}

function groupedTable(columns, groups) {
  const titles = columns.map(([title, kind]) => element("th", { class: kind, scope: "col" }, title));
  return element("table", {}, element("thead", {}, element("tr", {}, ...titles)), ...groups);
}

const table = (columns, rows) =>
  groupedTable(columns, [element("tbody", {}, ...rows.map((cells) => row(columns, cells)))]);

const number = new Intl.NumberFormat("en").format;
// Formats a number with about three significant digits.
const short = new Intl.NumberFormat("en", {
  maximumSignificantDigits: 3, maximumFractionDigits: 2, roundingPriority: "lessPrecision",
}).format;
const percent = (share) => `${short(100 * share)} %`;
const latency = (seconds) => seconds < 1 ? `${short(1000 * seconds)} ms` : `${short(seconds)} s`;
// Formats a count with its noun, such as "1 pin" or "2 pins".
const counted = (count, thing) => `${number(count)} ${thing}${count === 1 ? "" : "s"}`;
const sum = (values) => values.reduce((total, value) => total + value, 0);

// Formats a duration in its largest unit, rounded down, such as "3 h".
function duration(seconds) {
  const units = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]];
  const [unit, size] = units.find(([, size]) => seconds >= size) ?? units[3];
  return `${Math.floor(Math.max(0, seconds) / size)} ${unit}`;
}

// Times are in UTC, like those of commands, logs and reports.
const timeFormat = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium", timeZone: "UTC" });
const dayFormat = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium", timeZone: "UTC" });
const timeOf = (at) => timeFormat.format(new Date(at));
const dayOf = (at) => dayFormat.format(new Date(at));
const isToday = (at) => dayOf(at) === dayOf(Date.now());
// Formats a time of day, with its date unless that is today.
const moment = (at) => `${isToday(at) ? "" : `${dayOf(at)}, `}${timeOf(at)} UTC`;
const since = (at) => `since ${moment(at)} (${duration((Date.now() - new Date(at)) / 1000)})`;
