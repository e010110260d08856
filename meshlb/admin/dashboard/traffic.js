// The traffic charts, drawn as SVG. Each line of a chart is [name, tone (a CSS class), values], with
// null among the values where there is nothing to draw.

const STEP_S = 10; // The time from one point to the next.
const NOTICEABLE_WAIT_S = 0.1; // The charts of overload appear if queued clients wait this long.

// Cuts a line at its gaps, and returns the segments as lists of [x, y]. x is the index of a value,
// and y runs from 0 at the value `top` to 100 at the bottom.
function segmentsOf(values, top) {
  const segments = [[]];
  values.forEach((value, x) => {
    if (value == null) segments.push([]);
    else segments.at(-1).push([x, 100 - (100 * value) / top]);
  });
  // A lone point would be invisible, so it becomes a stroke of about 1 % of the chart's width.
  const stroke = ([x, y]) => [-1, 1].map((side) => [x + side * values.length / 180, y]);
  return segments.filter(({ length }) => length).map((segment) => segment.length > 1 ? segment : stroke(segment[0]));
}

// Returns the end of an axis: a round number whose half is round too.
function axisTop(highest) {
  const power = 10 ** Math.floor(Math.log10(highest || 1));
  return power * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= highest);
}

const axis = (kind, labels) =>
  element("div", { class: `axis ${kind}`, "aria-hidden": "true" }, ...labels.map((label) => element("span", {}, label)));

// Returns a chart. `format` turns a value into text, and `timeLabels` go below the x axis.
function chart(title, format, timeLabels, lines) {
  const highest = Math.max(...lines.flatMap(([, , values]) => values.map((value) => value ?? 0)));
  const top = axisTop(highest);

  // The template has an empty polygon and an empty polyline, which are copied for each segment.
  const drawing = byId("drawing").content.firstElementChild.cloneNode(true);
  const [area, line] = drawing.children;
  drawing.replaceChildren();
  const [, , firstValues] = lines[0];
  drawing.setAttribute("viewBox", `0 0 ${firstValues.length - 1} 100`);
  const draw = (blank, tone, points) => {
    const shape = drawing.appendChild(blank.cloneNode());
    shape.setAttribute("class", tone);
    shape.setAttribute("points", points.join(" "));
  };
  for (const [, tone, values] of lines) {
    for (const points of segmentsOf(values, top)) {
      draw(area, tone, [[points[0][0], 100], ...points, [points.at(-1)[0], 100]]);
      draw(line, tone, points);
    }
  }

  const latest = lines.map(([name, tone, values]) =>
    element("span", { class: tone }, `${name} ${values.at(-1) == null ? "–" : format(values.at(-1))}`));
  const heading = element("strong", {}, `${title} `, small(`peak ${format(highest)}`));
  return element("figure", {}, element("figcaption", {}, heading, ...latest),
    element("div", { class: "plot" }, axis("values", [format(top), format(top / 2), "0"]), drawing, axis("times", timeLabels)));
}

// Says in a few words whose requests are counted.
function trafficScope({ counted, missing, this: thisNode }) {
  const uncounted = Object.keys(missing).length;
  if (uncounted) return `${counted.length} of ${counted.length + uncounted} nodes`;
  if (counted.length > 1) return `all ${counted.length} nodes`;
  return counted[0] === thisNode ? "this node" : counted[0];
}

function showTrafficGaps({ missing }, since) {
  const gaps = [
    ...Object.entries(missing).map(([name, why]) => `${name} is not counted: ${why}`),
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

  // Returns the values of one field. A single point is doubled, so that it is drawn as a line.
  const series = (field) => (points.length > 1 ? points : [...points, ...points]).map((point) => point[field]);
  const span_ms = 1000 * STEP_S * (series("at").length - 1);
  const times = [1, 0.5, 0].map((share) => timeOf(new Date(points.at(-1).at) - share * span_ms));
  const failures = (field) => [["now", series(field).some(Boolean) ? "error" : "info", series(field)]];
  const isOverloaded = series("wait_p95_s").some((wait_s) => wait_s >= NOTICEABLE_WAIT_S) || series("shed_per_s").some(Boolean);
  // The tones "one" and "two" are the colours of a first and a second line.
  update(byId("traffic"),
    chart("Requests/s", short, times, [["now", "one", series("requests_per_s")]]),
    series("connections").some((count) => count != null)
      && chart("Open connections", short, times, [["now", "one", series("connections")]]),
    chart("Errors (5xx)/s", short, times, failures("errors_per_s")),
    chart("Time to first byte", latency, times, [["median", "one", series("median_s")], ["95 % below", "two", series("p95_s")]]),
    isOverloaded && chart("Wait of queued clients", latency, times, [["95 % below", "two", series("wait_p95_s")]]),
    isOverloaded && chart("Clients shed per second", short, times, failures("shed_per_s")));
}
