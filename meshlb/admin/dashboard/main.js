// Polls the node's admin API, shows the results, and says so when the node does not answer.

const INTERVAL_MS = 2000;
const MOVES_INTERVAL_MS = 10000;
const LINKS_IN_BANNER = 8;
const FILTER_DEBOUNCE_MS = 150;

// How many rows of a list are requested: at first, and after a click on "Show more". The node does
// the filtering, so a refresh costs about the same with ten pools and with a thousand.
const LIMITS = { pools: [20, 200], routes: [20, 200], certificates: [10, 200], splits: [5, 200], events: [100, 1000] };
const limitOf = (list) => LIMITS[list][unfolded.has(list) ? 1 : 0];

const main = document.querySelector("main");
let lastSuccessAt = null;
// The members in the latest answer, for the banner's links while this node does not answer.
let knownMembers = [];
let timer = null;
let latestRound = 0;

// The last data stays visible while the node does not answer, but is hidden if access is refused.
function showFailure(error) {
  const asksForToken = error instanceof Unauthorized && !isReadOnly;
  byId("ask-token").hidden = !asksForToken;
  if (asksForToken) byId("login").hidden = true;
  if (error instanceof Unauthorized || error instanceof Refused || lastSuccessAt === null) {
    main.className = "unanswered";
    update(byId("summary"));
  } else {
    main.className = "outdated";
  }
  document.title = asksForToken ? "meshlb" : "(!) meshlb";

  if (asksForToken) {
    update(byId("token-fault"), error.message);
    showBanner("", "");
  } else if (error instanceof Unauthorized) {
    // On a status page the node adds the token itself, so the user cannot help.
    showBanner("error silent", "This node cannot show its status: it cannot read the file in its `admin.token_file`");
  } else if (error instanceof Refused) {
    showBanner("error silent", `This node refused the request: ${error.message}`);
  } else {
    const links = knownMembers.map(memberLink).filter(Boolean).slice(0, LINKS_IN_BANNER);
    showBanner("error silent", `This node does not answer: ${error.message}; retrying.`,
      lastSuccessAt && `What you see is from ${moment(lastSuccessAt)}.`, links);
  }
}

// Each node counts the sessions that it has moved, so only the sums of all nodes mean something.
// They cost each member a query, and so are reused while this node's own sums stay the same.
let clusterMoves = { basis: "", filter: null, askedAt: 0, answer: null };

// A node that is away cannot report its moves. So a sum to which it has contributed keeps its
// `earlier` value, until the other nodes alone report more.
function withMovesOfAbsentNodes(answer, earlier) {
  const absent = answer.gaps.filter(({ is_loss }) => is_loss).map(({ node }) => node);
  let { events } = answer;
  for (const old of earlier.events.filter(({ nodes }) => nodes.some((node) => absent.includes(node)))) {
    const isPartOfOld = ({ at, fields }) => at <= old.fields.last_at && fields.last_at >= old.at
      && ["pool", "backend", "reason"].every((name) => fields[name] === old.fields[name]);
    const remaining = sum(events.filter(isPartOfOld).map(({ fields }) => fields.sessions));
    if (remaining < old.fields.sessions) events = [...events.filter((event) => !isPartOfOld(event)), old];
  }
  return { ...answer, events };
}

async function askForEvents(query) {
  const own = await ask("/v1/events", query);
  const isMove = ({ subject }) => subject === "session";
  const basis = JSON.stringify([query, own.events.filter(isMove)]);
  if (basis !== clusterMoves.basis || performance.now() - clusterMoves.askedAt > MOVES_INTERVAL_MS) {
    let answer = await ask("/v1/events", { ...query, subject: "session", scope: "cluster" });
    if (query.match === clusterMoves.filter) answer = withMovesOfAbsentNodes(answer, clusterMoves.answer);
    clusterMoves = { basis, filter: query.match, askedAt: performance.now(), answer };
  }
  const { events: moves, gaps, has_earlier } = clusterMoves.answer;
  const events = [...own.events.filter((event) => !isMove(event)), ...moves];
  events.sort((one, other) => new Date(one.at) - new Date(other.at));
  return { events, gaps, has_earlier: has_earlier || own.has_earlier };
}

function askForAll(filter) {
  const queryFor = (list) => ({ match: filter, limit: limitOf(list) });
  return Promise.all([
    ask("/v1/status", { grouped: true }), ask("/v1/members", { details: true }), ask("/v1/traffic", { scope: "cluster" }),
    ask("/v1/pools", queryFor("pools")), ask("/v1/listeners", queryFor("routes")), askForEvents(queryFor("events")),
    byId("pins").parentElement.open ? ask("/v1/pins", { limit: PINS_SHOWN }) : null,
  ]);
}

function showAll([status, { members }, traffic, pools, listeners, events, pins], filter) {
  byId("ask-token").hidden = true;
  byId("login").hidden = isReadOnly || !sessionStorage.getItem(TOKEN_STORAGE_KEY);
  byId("role").hidden = maySteer;
  knownMembers = members;
  showFindings(status);
  showFigures(status, traffic);
  showTraffic(traffic);
  showMembers(members, status);
  showEvents(events, filter);
  showSplits(status.splits, filter);
  showPools(pools, filter);
  showListeners(listeners.listeners, filter);
  showCertificates(listeners, status.certificates, filter);
  showAddresses(status.addresses);
  updateSessionForm(pools.pools, status.pins);
  if (pins) showPins(pins.pins);
  main.className = "";
  lastSuccessAt = new Date();
}

// If another refresh starts meanwhile, this one drops its responses: they may be for another filter,
// or from before a change.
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
  if (target.dataset.backend) confirmBackendState(target);
  if (target.dataset.finding) confirmMute(target);
  if (target.dataset.unfold) {
    unfolded.add(target.dataset.unfold);
    refresh();
  }
});
byId("order-no").addEventListener("click", () => byId("order").close());
byId("dismiss").addEventListener("click", () => showFault(""));
byId("log-out").addEventListener("click", () => {
  sessionStorage.removeItem(TOKEN_STORAGE_KEY);
  location.reload(); // This also removes all data from the page.
});
byId("filter").addEventListener("input", () => refreshIn(FILTER_DEBOUNCE_MS));
byId("pins").parentElement.addEventListener("toggle", refresh);
byId("token-form").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem(TOKEN_STORAGE_KEY, byId("token").value.trim());
  byId("token").value = "";
  refresh();
});
document.addEventListener("visibilitychange", () => document.hidden || refresh());

refresh();
