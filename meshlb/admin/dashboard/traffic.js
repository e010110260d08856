// The charts. A line is a name, a tone and a list of numbers, with null where there is nothing to draw.

const STEP_S = 10; // from one point to the next
const NOTICEABLE_WAIT_S = 0.1; // from which on the charts of overload appear

// Returns the stretches without a gap, as lists of [x, y]; a lone point becomes a short stroke.
function stretches(values, top) {
  const found = [[]];
  values.forEach((value, x) => {
    if (value == null) found.push([]);
    else found.at(-1).push([x, 100 - (100 * value) / top]);
  });
  const stroke = ([x, y]) => [-1, 1].map((side) => [x + side * values.length / 180, y]);
  return found.filter(({ length }) => length).map((each) => each.length > 1 ? each : stroke(each[0]));
}

// Returns the end of an axis: a round number whose half is round too.
function axisTop(highest) {
  const power = 10 ** Math.floor(Math.log10(highest || 1));
  return power * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= highest);
}

const axis = (kind, labels) =>
  element("div", { class: `axis ${kind}`, "aria-hidden": "true" }, ...labels.map((label) => element("span", {}, label)));

function chart(title, unit, times, lines) {
  const highest = Math.max(...lines.flatMap(([, , values]) => values.map((value) => value ?? 0)));
  const top = axisTop(highest);
  const drawing = byId("drawing").content.firstElementChild.cloneNode(true);
  const [area, line] = drawing.children;
  drawing.replaceChildren();
  drawing.setAttribute("viewBox", `0 0 ${lines[0][2].length - 1} 100`);
  const draw = (blank, tone, points) => {
    const shape = drawing.appendChild(blank.cloneNode());
    shape.setAttribute("class", tone);
    shape.setAttribute("points", points.join(" "));
  };
  for (const [, tone, values] of lines) {
    for (const points of stretches(values, top)) {
      draw(area, tone, [[points[0][0], 100], ...points, [points.at(-1)[0], 100]]);
      draw(line, tone, points);
    }
  }
  const latest = lines.map(([name, tone, values]) =>
    element("span", { class: tone }, `${name} ${values.at(-1) == null ? "–" : unit(values.at(-1))}`));
  const heading = element("strong", {}, `${title} `, small(`peak ${unit(highest)}`));
  return element("figure", {}, element("figcaption", {}, heading, ...latest),
    element("div", { class: "plot" }, axis("values", [unit(top), unit(top / 2), "0"]), drawing, axis("times", times)));
}

// Returns whose requests are counted, in a few words.
function trafficScope({ counted, missing, older, this: me }) {
  const lacking = Object.keys(missing).length + older.length;
  if (lacking) return `${counted.length} of ${counted.length + lacking} nodes`;
  return counted.length > 1 ? `all ${counted.length} nodes` : counted[0] === me ? "this node" : counted[0];
}

function showTrafficGaps({ missing, older }, since) {
  const gaps = [
    ...Object.entries(missing).map(([name, why]) => `${name} is not counted: ${why}`),
    ...older.map((name) => `${name} is not counted: its release is too old`),
    ...Object.entries(since).map(([name, at]) => `${name} is counted since ${moment(at)}`),
  ];
  if (gaps.length > NODES_SHOWN) gaps.push(`and ${gaps.splice(NODES_SHOWN).length} more`);
  update(byId("traffic-gaps"), gaps.join(" · "));
}

function showTraffic({ traffic: points, nodes, since }) {
  const measured_s = STEP_S * points.length;
  const time = measured_s < 120 ? `${measured_s} seconds` : `${Math.floor(measured_s / 60)} minutes`;
  update(byId("traffic-title"), `Requests of the last ${points.length ? time : "minutes"}`);
  update(byId("traffic-scope"), trafficScope(nodes));
  showTrafficGaps(nodes, since);
  if (points.length === 0) {
    update(byId("traffic"), empty(`The first numbers appear ${STEP_S} seconds after the node has started.`));
    return;
  }
  // One point is drawn as a line, too.
  const all = (field) => (points.length > 1 ? points : [...points, ...points]).map((point) => point[field]);
  const span_ms = 1000 * STEP_S * (all("at").length - 1);
  const times = [1, 0.5, 0].map((share) => timeOf(new Date(points.at(-1).at) - share * span_ms));
  const failures = (field) => [["now", all(field).some(Boolean) ? "error" : "info", all(field)]];
  const isOverloaded = all("wait_p95_s").some((wait_s) => wait_s >= NOTICEABLE_WAIT_S) || all("shed_per_s").some(Boolean);
  update(byId("traffic"),
    chart("Requests/s", short, times, [["now", "one", all("requests_per_s")]]),
    all("connections").some((count) => count != null)
      && chart("Open connections", short, times, [["now", "one", all("connections")]]),
    chart("Errors (5xx)/s", short, times, failures("errors_per_s")),
    chart("Time to first byte", latency, times, [["median", "one", all("median_s")], ["95 % below", "two", all("p95_s")]]),
    isOverloaded && chart("Wait of queued clients", latency, times, [["95 % below", "two", all("wait_p95_s")]]),
    isOverloaded && chart("Clients shed per second", short, times, failures("shed_per_s")));
}
