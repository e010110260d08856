// How clients get to a pool: listeners, routes, splits and certificates.

const ROUTE_COLUMNS = [["Route"], ["Target"], ["Options"]];
const EXPIRING_S = 14 * 86400; // as for the node's own warning

function routeRow(route) {
  const place = `${route.host}${route.path}` || small("any host and path");
  return row(ROUTE_COLUMNS, [
    spaced(place, route.conditions.length && small(`depends on ${route.conditions.join(", ")}`)),
    route.target,
    route.options.length && element("span", {}, ...route.options.map(tag)),
  ]);
}

function showListeners(listeners, filter) {
  const groups = listeners.map((listener) => group(ROUTE_COLUMNS,
    spaced(element("strong", {}, listener.name), small([
      listener.address, listener.protocol + (listener.tls ? " with TLS" : ""), counted(listener.connections, "connection"),
    ].join(" · "))),
    listener.routes.map(routeRow)));
  const shown = sum(listeners.map(({ routes }) => routes.length));
  update(byId("listeners"),
    groups.length
      ? groupedTable(ROUTE_COLUMNS, groups)
      : empty(filter ? "No listener or route matches the filter." : "This node has no listeners."),
    remainder("routes", shown, sum(listeners.map(({ matching }) => matching)), "route"));
}

function validity(ends) {
  if (ends === null) return state("pending");
  const left_s = (new Date(ends) - Date.now()) / 1000;
  if (left_s < 0) return state("expired");
  return spaced(state(left_s < EXPIRING_S ? "expiring" : "valid"), small(`for ${duration(left_s)}`));
}

function showCertificates(files, ordered, filter) {
  const matching = [...files, ...ordered]
    .filter(({ names, file }) => [...names, file ?? ""].some((text) => text.toLowerCase().includes(filter)))
    .sort((one, other) => (one.ends ?? "").localeCompare(other.ends ?? ""));
  const shown = matching.slice(0, limitOf("certificates"));
  byId("certificates-section").hidden = matching.length === 0;
  update(byId("certificates"),
    table([["Names"], ["State", "whole"], ["Valid until", "labelled"], ["From", "labelled"]],
      shown.map(({ names, ends, file, next_order }) => [
        names.join(", "), validity(ends), ends && dayOf(ends), file ? code(file) : `ACME, next order ${dayOf(next_order)}`,
      ])),
    remainder("certificates", shown.length, matching.length, "certificate"));
}

function showSplits(splits, filter) {
  const tones = ["one", "two", "warning", "info"];
  const toneOf = (index) => tones[index % tones.length];
  const matching = splits.filter(({ name, routes }) => [name, ...routes].some((text) => text.toLowerCase().includes(filter)));
  const shown = matching.slice(0, limitOf("splits"));
  const some = (routes) => routes.slice(0, 3).join(", ") + (routes.length > 3 ? ` and ${routes.length - 3} more` : "");
  const legend = (pool, index, routed) => element("li", {}, spaced(
    toned(toneOf(index), percent(pool.share)), pool.name,
    small(`weight ${pool.weight}`,
      (pool.configured_weight ?? pool.weight) !== pool.weight && `, in the file ${pool.configured_weight}`,
      ` · ${counted(pool.pins, "pin")}`),
    routed && !pool.is_available && element("span", { class: "state error" }, "no backend"),
    pool.moves_sessions && tag("its sessions move")));
  byId("splits-section").hidden = matching.length === 0;
  update(byId("splits"), ...shown.map(({ routes, override, pools }) => {
    const bars = pools.map(({ share }, index) => share && element("div", { class: toneOf(index), style: `flex: ${share}` }));
    return element("div", { class: "split" },
      spaced(element("strong", {}, some(routes) || "No route uses this split"),
        override && small(`set by an operator at ${override.by}, ${moment(override.at)}`)),
      element("div", { class: "shares" }, ...bars),
      element("ul", {}, ...pools.map((pool, index) => legend(pool, index, routes.length > 0))));
  }), remainder("splits", shown.length, matching.length, "split"));
}
