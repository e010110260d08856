// Pools with their backends, and the buttons that set the state of a backend.

const BACKENDS_SHOWN = 12;
const BACKEND_COLUMNS = [
  ["Backend"], ["State", "whole"], ["Weight", "number"], ["Connections", "number"], ["Requests", "number"],
  ["Errors", "number"], ["Median / 95 %", "number"], ["Pins", "number"], ["Actions", "action"],
];
const URGENCY = { down: 0, failing: 0, draining: 1, maintenance: 1, up: 2 };

// A backend may pass its health checks, and yet fail its clients.
function stateOf(backend) {
  return backend.state === "up" && backend.failing ? "failing" : backend.state;
}

function orderButtons(pool, backend) {
  const current = backend.order?.state ?? "up";
  const button = (kind, text, state) => element("button", {
    type: "button", class: "order", id: `${kind}/${pool.name}/${backend.name}`, "aria-label": `${text}: ${backend.name}`,
    "data-pool": pool.name, "data-backend": backend.name, "data-state": state,
  }, text);
  return spaced(
    current === "up" ? button("order", "Drain", "draining") : button("order", "Serve again", "up"),
    current !== "maintenance" && button("maintenance", "Maintenance", "maintenance"));
}

function confirmOrder(button) {
  const { pool, backend, state } = button.dataset;
  const question = {
    draining: `Drain ${backend} of pool ${pool} on all nodes? It keeps its sessions and gets no new ones.`,
    maintenance: `Put ${backend} of pool ${pool} into maintenance on all nodes? It gets no requests, and its sessions move.`,
    up: `Let ${backend} of pool ${pool} serve again, on all nodes? Health checks then decide whether it is up.`,
  }[state];
  const path = `/v1/pools/${encodeURIComponent(pool)}/backends/${encodeURIComponent(backend)}/state`;
  confirmChange(button, question, () => sendChange(backend, byId("order-fault"), "PUT", path, { state }));
}

// Why a backend is in its state, has its weight, or gets fewer new sessions than the others.
function reasons({ order, reason, reserve, weight_override, configured_weight, warmth }) {
  const by = (override) => `by an operator at ${override.by}, ${moment(override.at)}`;
  return [
    order !== null && order.state !== "up" && `set ${by(order)}`,
    reason,
    reserve,
    weight_override && `weight changed from ${configured_weight} ${by(weight_override)}`,
    warmth < 1 && `slow start: at ${Math.round(100 * warmth)} % of its share`,
  ].filter(Boolean).join("; ");
}

// A plus marks a minimum: some node is not counted.
function connections(pool, backend, isMinimum) {
  const { connections, waiting } = backend.cluster;
  return `${number(connections)}${isMinimum ? "+" : ""}`
    + (pool.max_connections ? ` of ${number(pool.max_connections)}` : "")
    + (waiting ? `, ${number(waiting)} waiting` : "");
}

function backendRows(pool, backend, isMinimum) {
  const { requests, errors } = backend;
  const isFailing = stateOf(backend) === "failing";
  const why = [isFailing && backend.failing, reasons(backend)].filter(Boolean).join("; ");
  return [
    row(BACKEND_COLUMNS, [
      spaced(backend.name, backend.name !== backend.address && code(backend.address)),
      spaced(state(stateOf(backend)), !isFailing && small(`for ${duration(backend.for_s)}`)),
      number(backend.weight),
      connections(pool, backend, isMinimum),
      requests && number(requests),
      requests && (errors ? toned("error", number(errors)) : "0"),
      backend.median_s !== null && `${latency(backend.median_s)} / ${latency(backend.p95_s)}`,
      number(backend.pins),
      maySteer && orderButtons(pool, backend),
    ]),
    why && noteRow(BACKEND_COLUMNS, isFailing || backend.state === "down" ? "error" : "", why),
  ];
}

// Returns nothing for a pool that has not been used lately.
function stickiness({ known, new: begun, keyless, moved }) {
  const total = known + begun + keyless;
  const moves = Object.values(moved).reduce((sum, count) => sum + count, 0);
  const why = Object.entries(moved).map(([reason, count]) => `${reason}: ${number(count)}`).join(", ");
  return [
    total && `${Math.floor(100 * known / total)} % of ${counted(total, "request")} with a known session`,
    (total || moves) && `${counted(moves, "session")} moved${why && ` (${why})`}`,
  ].filter(Boolean).join(" · ");
}

function poolGroup(pool, filter, isMinimum) {
  const matches = (...texts) => texts.some((text) => text.toLowerCase().includes(filter));
  const up = pool.backends.filter((backend) => stateOf(backend) === "up").length;
  const heading = spaced(
    element("strong", {}, pool.name),
    small([
      `${number(up)} of ${number(pool.backends.length)} up`, pool.balance,
      pool.discovery && `from ${pool.discovery.source}`,
      pool.sessions && stickiness(pool.sessions),
    ].filter(Boolean).join(" · ")),
    pool.unserved && element("span", { class: "state error" }, "not served"));
  const backends = pool.backends.filter((each) => matches(pool.name, each.name, each.address, stateOf(each)));
  // A short list keeps its order, so that a button does not move when a state changes.
  if (backends.length > BACKENDS_SHOWN) backends.sort((one, other) => URGENCY[stateOf(one)] - URGENCY[stateOf(other)]);
  const list = `pool/${pool.name}`;
  const shown = unfolded.has(list) ? backends : backends.slice(0, BACKENDS_SHOWN);
  return group(BACKEND_COLUMNS, heading, [
    ...shown.flatMap((backend) => backendRows(pool, backend, isMinimum)),
    shown.length < backends.length
      && noteRow(BACKEND_COLUMNS, "", unfoldButton(list, `Show all ${number(backends.length)} backends`)),
  ]);
}

// Says how much of a list the node has left out.
function remainder(list, shown, matching, thing) {
  return shown < matching && element("p", { class: "more" },
    `${number(shown)} of ${counted(matching, thing)}. Use the filter to find the others. `,
    !unfolded.has(list) && unfoldButton(list, "Show more"));
}

function showPools({ pools, matching, nodes }, filter) {
  const missing = Object.keys(nodes.missing);
  const whose = missing.length ? `all nodes but ${missing.join(", ")}` : "all nodes";
  update(byId("pools-scope"), `states of this node · figures of ${whose} · requests of the last 5 to 10 min`);
  update(byId("pools"),
    pools.length
      ? groupedTable(BACKEND_COLUMNS, pools.map((pool) => poolGroup(pool, filter, missing.length > 0)))
      : empty(filter ? "No pool or backend matches the filter." : "This node has no pools."),
    remainder("pools", pools.length, matching, "pool"));
}
