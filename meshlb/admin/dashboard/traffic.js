// The charts. A line is a name, a tone and a list of numbers, with null where there is nothing to draw.

const STEP_S = 10; // from one point to the next
const NOTICEABLE_WAIT_S = 0.1; // from which on the charts of overload appear

// Returns the stretches without a gap, as lists of [x, y]; a lone point becomes a short stroke.
function stretches(values, highest) {
  const found = [[]];
  values.forEach((value, x) => {
    if (value == null) found.push([]);
    else found.at(-1).push([x, 98 - (94 * value) / (highest || 1)]);
  });
  const stroke = ([x, y]) => [-1, 1].map((side) => [x + side * values.length / 180, y]);
  return found.filter(({ length }) => length).map((each) => each.length > 1 ? each : stroke(each[0]));
}

function chart(title, unit, lines) {
  const highest = Math.max(...lines.flatMap(([, , values]) => values.map((value) => value ?? 0)));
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
    for (const points of stretches(values, highest)) {
      draw(area, tone, [[points[0][0], 100], ...points, [points.at(-1)[0], 100]]);
      draw(line, tone, points);
    }
  }
  const latest = lines.map(([name, tone, values]) =>
    element("span", { class: tone }, `${name} ${values.at(-1) == null ? "–" : unit(values.at(-1))}`));
  const heading = element("strong", {}, `${title} `, small(`peak ${unit(highest)}`));
  return element("figure", {}, element("figcaption", {}, heading, ...latest), drawing);
}

function showTraffic(points) {
  const measured_s = STEP_S * points.length;
  const time = measured_s < 120 ? `${measured_s} seconds` : `${Math.floor(measured_s / 60)} minutes`;
  update(byId("traffic-title"), `Requests of the last ${points.length ? time : "minutes"}`);
  if (points.length === 0) {
    update(byId("traffic"), empty(`The first numbers appear ${STEP_S} seconds after the node has started.`));
    return;
  }
  // One point is drawn as a line, too.
  const all = (field) => (points.length > 1 ? points : [...points, ...points]).map((point) => point[field]);
  const failures = (field) => [["now", all(field).some(Boolean) ? "error" : "info", all(field)]];
  const isOverloaded = all("wait_p95_s").some((wait_s) => wait_s >= NOTICEABLE_WAIT_S) || all("shed_per_s").some(Boolean);
  update(byId("traffic"),
    chart("Requests/s", short, [["now", "one", all("requests_per_s")]]),
    chart("Errors (5xx)/s", short, failures("errors_per_s")),
    chart("Time to first byte", latency, [["median", "one", all("median_s")], ["95 % below", "two", all("p95_s")]]),
    isOverloaded && chart("Wait of queued clients", latency, [["95 % below", "two", all("wait_p95_s")]]),
    isOverloaded && chart("Clients shed per second", short, failures("shed_per_s")));
}
