// Pools with their backends, and the buttons that set the state of a backend.
// The API calls a state that an operator has set an `order`.

const BACKENDS_SHOWN = 12;
const BACKEND_COLUMNS = [
  ["Backend"], ["State", "whole"], ["Weight", "number"], ["Connections", "number"], ["Requests", "number"],
  ["Errors", "number"], ["Median / 95 %", "number"], ["Pins", "number"],
];
const backendColumns = () => maySteer ? [...BACKEND_COLUMNS, ["Actions", "action"]] : BACKEND_COLUMNS;
const SORT_RANK = { down: 0, failing: 0, draining: 1, maintenance: 1, up: 2 };

// A backend may pass its health checks, and yet fail its clients.
function stateOf(backend) {
  return backend.state === "up" && backend.failing ? "failing" : backend.state;
}

function stateButtons(pool, backend) {
  const current = backend.order?.state ?? "up";
  const button = (kind, text, state) => element("button", {
    type: "button", class: "order", id: `${kind}/${pool.name}/${backend.name}`, "aria-label": `${text}: ${backend.name}`,
    "data-pool": pool.name, "data-backend": backend.name, "data-state": state,
  }, text);
  return spaced(
    current === "up" ? button("order", "Drain", "draining") : button("order", "Serve again", "up"),
    current !== "maintenance" && button("maintenance", "Maintenance", "maintenance"));
}

async function confirmBackendState(button) {
  const { pool, backend, state } = button.dataset;
  const question = {
    draining: `Drain ${backend} of pool ${pool} on all nodes? It keeps its sessions and gets no new ones.`,
    maintenance: `Put ${backend} of pool ${pool} into maintenance on all nodes? It gets no requests, and its sessions move.`,
    up: `Let ${backend} of pool ${pool} serve again, on all nodes? Health checks then decide whether it is up.`,
  }[state];
  const poolPath = `/v1/pools/${encodeURIComponent(pool)}`;
  const path = `${poolPath}/backends/${encodeURIComponent(backend)}/state`;
  // A refused hint must not prevent the change; 0.10.0 lacks this path.
  const askForWarnings = () => ask(`${poolPath}/impact`, { backends: backend, state }).catch((error) => {
    if (error instanceof Refused) return {};
    throw error;
  });
  try {
    const { warnings } = state === "up" ? {} : await askForWarnings();
    confirmChange(button, question, () => sendChange(backend, "PUT", [path], { state }), warnings);
  } catch (error) {
    showFault(`${backend} was not changed: ${error.message || "the token is missing"}`);
  }
}

// Says why a backend is in its state, has its weight, or gets fewer new sessions than the others.
// `reason` explains its health, and `reserve` why it is up but unused, as a backup backend is.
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

// A plus sign marks a lower bound, because the connections of some node are not counted.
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
    row(backendColumns(), [
      spaced(backend.name, backend.name !== backend.address && code(backend.address)),
      spaced(state(stateOf(backend)), !isFailing && small(`for ${duration(backend.for_s)}`)),
      number(backend.weight),
      connections(pool, backend, isMinimum),
      requests && number(requests),
      requests && (errors ? toned("error", number(errors)) : "0"),
      backend.median_s !== null && `${latency(backend.median_s)} / ${latency(backend.p95_s)}`,
      number(backend.pins),
      ...maySteer ? [stateButtons(pool, backend)] : [],
    ]),
    why && noteRow(backendColumns(), isFailing || backend.state === "down" ? "error" : "", why),
  ];
}

// Sums up how well stickiness works; the result is empty for a pool that has not been used lately.
// Requests had a `known` session, a new one, or no session key. `moved` counts sessions by reason.
function stickiness({ known, new: newSessions, keyless, moved }) {
  const total = known + newSessions + keyless;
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
  const backends = pool.backends.filter((backend) => matches(pool.name, backend.name, backend.address, stateOf(backend)));
  // A long list is cut, so it shows problems first. A short list keeps its order, so that a button
  // does not move when a state changes.
  if (backends.length > BACKENDS_SHOWN) backends.sort((one, other) => SORT_RANK[stateOf(one)] - SORT_RANK[stateOf(other)]);
  const list = `pool/${pool.name}`;
  const shown = unfolded.has(list) ? backends : backends.slice(0, BACKENDS_SHOWN);
  return group(backendColumns(), heading, [
    ...shown.flatMap((backend) => backendRows(pool, backend, isMinimum)),
    shown.length < backends.length
      && noteRow(backendColumns(), "", unfoldButton(list, `Show all ${number(backends.length)} backends`)),
  ]);
}

// Says how much of a list is left out, with a button for more; returns false if all is shown.
function truncationNote(list, shown, matching, thing) {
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
      ? groupedTable(backendColumns(), pools.map((pool) => poolGroup(pool, filter, missing.length > 0)))
      : empty(filter ? "No pool or backend matches the filter." : "This node has no pools."),
    truncationNote("pools", pools.length, matching, "pool"));
}
