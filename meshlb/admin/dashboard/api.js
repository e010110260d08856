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
