// A client with the `fetch` of Node.js.
for (;;) {
  await fetch("https://shop.test/seen/Node.js", { signal: AbortSignal.timeout(10000) })
    .then((response) => response.text())
    .catch(() => {});
  await new Promise((done) => setTimeout(done, 1000));
}
