// Sessions: the first pins, and the explanation of one key.

const PINS_SHOWN = 25;

function showPins(pins) {
  update(byId("pins"), pins.length === 0 ? empty("None yet.") : table(
    [["Key (hashed)"], ["Pool", "labelled"], ["Backend", "labelled"], ["By", "labelled"], ["Rank"],
      ["Pinned by", "labelled"], ["Moves", "number"], ["Expires in", "number"]],
    pins.map((pin) => [
      code(pin.key.slice(0, 16)), pin.pool, pin.backend, pin.rule || pin.by, state(pin.rank), pin.made_by,
      number(pin.epoch), duration(pin.expires_in_s),
    ])));
}

function offerPools(pools, total) {
  update(byId("pins-title"), total > PINS_SHOWN ? `${PINS_SHOWN} of ${counted(total, "pin")}` : counted(total, "pin"));
  update(byId("pool-names"), ...pools.map(({ name }) => element("option", { value: name })));
  if (pools.length === 1) byId("explain-pool").defaultValue = pools[0].name;
}

function showExplanation(found) {
  const copy = found.backup ? `with a copy at ${found.backup}` : "without a backup";
  update(byId("answer"),
    element("p", {}, `Pinned to ${found.backend} (`, state(found.backend_state),
      `) by node ${found.made_by} at ${moment(found.made_at)}; recognised by ${found.rule || found.by}, `,
      `moved ${counted(found.epoch, "time")}, expires in ${duration(found.expires_in_s)} unless used.`,
      found.home && ` Kept by ${found.home}, ${copy}.`),
    element("ul", {}, ...found.history.map((step) => element("li", {}, `${moment(step.at)}: ${step.what}`))));
}

byId("explain-form").addEventListener("submit", async (event) => {
  event.preventDefault();
  try {
    showExplanation(await ask("/v1/explain", { pool: byId("explain-pool").value, key: byId("explain-key").value }));
  } catch (error) {
    update(byId("answer"), element("p", {}, error.message || "The token is missing."));
  }
});
