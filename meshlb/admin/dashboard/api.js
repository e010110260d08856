// Requests to the admin API.

const PATIENCE_MS = 10000;
const TOKEN = "meshlb-token";
const isReader = document.body.classList.contains("reader");
let maySteer = false;

class Unauthorized extends Error {}
class Refused extends Error {}

async function ask(path, query = {}, options = {}) {
  const token = sessionStorage.getItem(TOKEN);
  const search = String(new URLSearchParams(query));
  const response = await fetch(`.${path}${search && `?${search}`}`, {
    headers: token ? { Authorization: `Bearer ${token}` } : {},
    cache: "no-store",
    signal: AbortSignal.timeout(PATIENCE_MS),
    ...options,
  });
  const body = await response.json().catch(() => null);
  // Something between the browser and the node may answer in its place.
  if (body === null) throw new Error(`the response is not from a meshlb node (status ${response.status})`);
  if (response.status === 401) throw new Unauthorized(token ? body.error.message : "");
  if (!response.ok) throw new Refused(body.error.message);
  maySteer = !isReader && response.headers.get("Meshlb-Role") !== "read";
  return body;
}

function confirmChange(button, question, send) {
  update(byId("order-text"), question);
  update(byId("order-yes"), button.textContent);
  byId("order-yes").onclick = send;
  byId("order").showModal();
}

// If something goes wrong, the element `alert` says so.
async function sendChange(subject, alert, method, path, body) {
  byId("order").close();
  let fault = "";
  try {
    const { warnings = [], waiting_for = [] } = await ask(path, {}, { method, body: JSON.stringify(body) });
    if (warnings.length) fault = warnings.join(". ");
    else if (waiting_for.length) fault = `not confirmed yet by ${waiting_for.join(", ")}`;
  } catch (error) {
    fault = error.message || "the token is missing";
  }
  update(alert, fault && `${subject}: ${fault}`);
  if (fault) alert.scrollIntoView({ block: "nearest" });
  refresh();
}
