// How clients get to a pool: listeners, routes, splits and certificates.

const ROUTE_COLUMNS = [["Route"], ["Target"], ["Options"]];

function routeRow(route) {
  const hostAndPath = `${route.host}${route.path}` || small("any host and path");
  return row(ROUTE_COLUMNS, [
    spaced(hostAndPath, route.conditions.length && small(`depends on ${route.conditions.join(", ")}`)),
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
    truncationNote("routes", shown, sum(listeners.map(({ matching }) => matching)), "route"));
}

// `ends` is when a certificate expires; it is null while an ACME certificate has not been issued.
// `word` is its state as the node judges it.
function validity(ends, word) {
  if (ends === null) return state("pending");
  const left_s = (new Date(ends) - Date.now()) / 1000;
  return spaced(state(word), ["valid", "expiring"].includes(word) && small(`for ${duration(left_s)}`));
}

// Lists the certificates from files and from ACME, beginning with those that expire first.
function showCertificates({ certificate_files: fromFiles, certificate_states: states = {} }, fromAcme, filter) {
  const matching = [...fromFiles, ...fromAcme]
    .filter(({ names, file }) => [...names, file ?? ""].some((text) => text.toLowerCase().includes(filter)))
    .sort((one, other) => (one.ends ?? "").localeCompare(other.ends ?? ""));
  const shown = matching.slice(0, limitOf("certificates"));
  byId("certificates-section").hidden = matching.length === 0;
  update(byId("certificates"),
    table([["Names"], ["State", "whole"], ["Valid until", "labelled"], ["From", "labelled"]],
      shown.map(({ names, ends, file, next_order }) => [
        names.join(", "), validity(ends, states[file ?? names.join(",")]), ends && dayOf(ends),
        file ? code(file) : `ACME, next order ${dayOf(next_order)}`,
      ])),
    truncationNote("certificates", shown.length, matching.length, "certificate"));
}

// A split divides a route's new sessions between pools. Each is drawn as a bar with a legend.
function showSplits(splits, filter) {
  const tones = ["one", "two", "warning", "info"];
  const toneOf = (index) => tones[index % tones.length];
  const matching = splits.filter(({ name, routes }) => [name, ...routes].some((text) => text.toLowerCase().includes(filter)));
  const shown = matching.slice(0, limitOf("splits"));
  const firstNames = (routes) => routes.slice(0, 3).join(", ") + (routes.length > 3 ? ` and ${routes.length - 3} more` : "");
  const legend = (pool, index, hasRoutes) => element("li", {}, spaced(
    toned(toneOf(index), percent(pool.share)), pool.name,
    small(`weight ${pool.weight}`,
      (pool.configured_weight ?? pool.weight) !== pool.weight && `, in the file ${pool.configured_weight}`,
      ` · ${counted(pool.pins, "pin")}`),
    hasRoutes && !pool.is_available && element("span", { class: "state error" }, "no backend"),
    pool.moves_sessions && tag("its sessions move")));
  byId("splits-section").hidden = matching.length === 0;
  update(byId("splits"), ...shown.map(({ routes, override, pools }) => {
    const bars = pools.map(({ share }, index) => share && element("div", { class: toneOf(index), style: `flex: ${share}` }));
    return element("div", { class: "split" },
      spaced(element("strong", {}, firstNames(routes) || "No route uses this split"),
        override && small(`set by an operator at ${override.by}, ${moment(override.at)}`)),
      element("div", { class: "shares" }, ...bars),
      element("ul", {}, ...pools.map((pool, index) => legend(pool, index, routes.length > 0))));
  }), truncationNote("splits", shown.length, matching.length, "split"));
}
