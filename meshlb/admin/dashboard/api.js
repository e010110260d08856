// Requests to the admin API.

const REQUEST_TIMEOUT_MS = 10000;
// How long the error of a change is shown, unless the user dismisses it or makes another change.
const FAULT_SHOWN_MS = 30000;
const TOKEN_STORAGE_KEY = "meshlb-token";
// The page is read-only if a listener serves it as a status page.
const isReadOnly = document.body.classList.contains("reader");
// Whether the user may make changes, such as draining a backend; `ask` updates this.
let maySteer = false;

class Unauthorized extends Error {}
class Refused extends Error {}

// Sends a request, and returns its JSON body. It throws `Unauthorized` for a missing token (with an
// empty message) or a wrong one, and `Refused` for other errors of the API.
async function ask(path, query = {}, options = {}) {
  const token = sessionStorage.getItem(TOKEN_STORAGE_KEY);
  // `fetch` would refuse such a header with the same error as for a node that does not answer.
  if (/[^\0-\xff]/.test(token ?? "")) throw new Unauthorized("wrong token: it has characters outside ASCII");
  const search = String(new URLSearchParams(query));
  // The URL is relative, because a status page may be served below any path.
  const response = await fetch(`.${path}${search && `?${search}`}`, {
    headers: token ? { Authorization: `Bearer ${token}` } : {},
    cache: "no-store",
    signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
    ...options,
  }).catch(({ name }) => {
    // Browsers word these errors differently, and none says more than this.
    throw new Error(name === "TimeoutError" ? `no response within ${REQUEST_TIMEOUT_MS / 1000} s` : "the connection failed");
  });

  const body = await response.json().catch(() => null);
  // A proxy between the browser and the node may answer in its place.
  if (body === null) throw new Error(`the response is not from a meshlb node (status ${response.status})`);
  if (response.status === 401) throw new Unauthorized(token ? body.error.message : "");
  if (!response.ok) throw new Refused(body.error.message);
  maySteer = !isReadOnly && response.headers.get("Meshlb-Role") !== "read";
  return body;
}

// Asks `question` in the dialog, below any `warnings`, and calls `send` if the user confirms.
function confirmChange(button, question, send, warnings = []) {
  update(byId("order-warning"), warnings.length && `Warning: ${warnings.join(". ")}.`);
  update(byId("order-text"), question);
  update(byId("order-yes"), button.textContent, warnings.length && " anyway");
  byId("order-yes").className = warnings.length ? "risky" : "";
  byId("order-yes").onclick = send;
  byId("order").showModal();
}

let faultTimer = null;

// Shows the error or warning of a change for a while; an empty text removes it.
function showFault(text) {
  update(byId("order-fault"), text);
  clearTimeout(faultTimer);
  if (text) faultTimer = setTimeout(showFault, FAULT_SHOWN_MS, "");
}

// Sends a confirmed change to each of `paths` in turn, also after one has failed: a finding may have
// ended meanwhile. An error, or else a warning, is shown after `subject`.
async function sendChange(subject, method, paths, body) {
  byId("order").close();
  showFault("");
  let failure = "";
  let warning = "";
  for (const path of paths) {
    try {
      const { warnings = [], waiting_for = [] } = await ask(path, {}, { method, body: JSON.stringify(body) });
      if (warnings.length) warning = warnings.join(". ");
      else if (waiting_for.length) warning = `not confirmed yet by ${waiting_for.join(", ")}`;
    } catch (error) {
      failure = error.message || "the token is missing";
    }
  }
  const fault = failure || warning;
  showFault(fault && `${subject}: ${fault}`);
  refresh();
}
