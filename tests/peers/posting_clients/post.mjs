// Sends a slow POST with fetch, after a quick one if the connection is to be reused.
const [site, path] = process.argv.slice(2);
const post = (to) => fetch(site + to, { method: "POST", body: "pay" });
if (path.endsWith("reused")) {
  await (await post("/cart")).text();
  await new Promise((resolve) => setTimeout(resolve, 50)); // The connection returns to its pool.
}
console.log((await post(path)).status);
process.exit();
