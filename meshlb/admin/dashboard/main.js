// Asks the node again and again, and says so when it does not answer.

const INTERVAL_MS = 2000;
const TYPING_MS = 150;

// How many rows of a list are asked for: at first, and once it is unfolded. The node does the
// filtering, so a refresh costs about the same with ten pools and with a thousand.
const LIMITS = { pools: [20, 200], routes: [20, 200], certificates: [10, 200], splits: [5, 200], events: [100, 1000] };
const limitOf = (list) => LIMITS[list][Number(unfolded.has(list))];

const main = document.querySelector("main");
let answeredAt = null;
let timer = null;
let latestRound = 0;

// The last data stays visible while the node does not answer, but is hidden if access is refused.
function showFailure(error) {
  const asksForToken = error instanceof Unauthorized && !isReader;
  byId("ask-token").hidden = !asksForToken;
  if (error instanceof Unauthorized || error instanceof Refused || answeredAt === null) {
    main.className = "unanswered";
    update(byId("summary"));
  } else {
    main.className = "outdated";
  }
  document.title = asksForToken ? "meshlb" : "(!) meshlb";
  if (asksForToken) {
    update(byId("token-fault"), error.message);
    showVerdict("", "");
  } else if (error instanceof Unauthorized) {
    showVerdict("error silent", "This node cannot show its status: it cannot read the file in its `admin.token_file`");
  } else if (error instanceof Refused) {
    showVerdict("error silent", `This node refused the request: ${error.message}`);
  } else {
    const reason = error.name === "TimeoutError" ? `no response within ${PATIENCE_MS / 1000} s` : error.message;
    showVerdict("error silent", `This node does not answer: ${reason}; retrying.`,
      answeredAt && `What you see is from ${moment(answeredAt)}.`);
  }
}

function askForAll(filter) {
  const some = (list) => ({ match: filter, limit: limitOf(list) });
  return Promise.all([
    ask("/v1/status"), ask("/v1/members", { details: true }), ask("/v1/traffic", { scope: "cluster" }),
    ask("/v1/pools", some("pools")), ask("/v1/listeners", some("routes")), ask("/v1/events", some("events")),
    byId("pins").parentElement.open ? ask("/v1/pins", { limit: PINS_SHOWN }) : null,
  ]);
}

function showAll([status, { members }, traffic, pools, listeners, { events }, pins], filter) {
  // An open page may reach a node up to 0.4.1, which reports only its own traffic.
  traffic = { nodes: { this: status.node, counted: [status.node], missing: {}, older: [] }, since: {}, ...traffic };
  byId("ask-token").hidden = true;
  showFindings(status);
  showFigures(status, traffic);
  showTraffic(traffic);
  showMembers(members, status);
  showEvents(events, filter);
  showSplits(status.splits, filter);
  showPools(pools, filter);
  showListeners(listeners.listeners, filter);
  showCertificates(listeners.certificate_files, status.certificates, filter);
  showAddresses(status.addresses);
  offerPools(pools.pools, status.pins);
  if (pins) showPins(pins.pins);
  main.className = "";
  answeredAt = new Date();
}

// A later call replaces this one, whose answers are then for another filter or state.
async function refresh() {
  clearTimeout(timer);
  const round = ++latestRound;
  const filter = byId("filter").value.trim().toLowerCase();
  try {
    const answers = await askForAll(filter);
    if (round === latestRound) showAll(answers, filter);
  } catch (error) {
    if (round === latestRound) showFailure(error);
  }
  if (round === latestRound) refreshIn(document.hidden ? 15 * INTERVAL_MS : INTERVAL_MS);
}

function refreshIn(delay_ms) {
  clearTimeout(timer);
  timer = setTimeout(refresh, delay_ms);
}

main.addEventListener("click", ({ target }) => {
  if (target.dataset.backend) confirmOrder(target);
  if (target.dataset.finding) confirmMute(target);
  if (target.dataset.unfold) {
    unfolded.add(target.dataset.unfold);
    refresh();
  }
});
byId("order-no").addEventListener("click", () => byId("order").close());
byId("filter").addEventListener("input", () => refreshIn(TYPING_MS));
byId("pins").parentElement.addEventListener("toggle", refresh);
byId("token-form").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem(TOKEN, byId("token").value);
  refresh();
});
document.addEventListener("visibilitychange", () => document.hidden || refresh());

refresh();
