// The section on sessions: a list of the first pins (stick-table entries), and a form that explains
// the pin of one session key.

const PINS_SHOWN = 25;

function showPins(pins) {
  update(byId("pins"), pins.length === 0 ? empty("None yet.") : table(
    [["Key (hashed)"], ["Pool", "labelled"], ["Backend", "labelled"], ["By", "labelled"], ["Rank"],
      ["Pinned by", "labelled"], ["Moves", "number"], ["Expires in", "number"]],
    // A pin's rank says who has agreed on it, and its epoch counts how often it has moved.
    pins.map((pin) => [
      code(pin.key.slice(0, 16)), pin.pool, pin.backend, pin.rule || pin.by, state(pin.rank), pin.made_by,
      number(pin.epoch), duration(pin.expires_in_s),
    ])));
}

// Shows the number of pins, and offers the pools' names in the form.
function updateSessionForm(pools, total) {
  update(byId("pins-title"), total > PINS_SHOWN ? `${PINS_SHOWN} of ${counted(total, "pin")}` : counted(total, "pin"));
  update(byId("pool-names"), ...pools.map(({ name }) => element("option", { value: name })));
  if (pools.length === 1) byId("explain-pool").defaultValue = pools[0].name;
}

function showExplanation(pin) {
  // `home` and `backup` are the two nodes that agree on this key's pin; a single node has neither.
  const copy = pin.backup ? `with a copy at ${pin.backup}` : "without a backup";
  update(byId("answer"),
    element("p", {}, `Pinned to ${pin.backend} (`, state(pin.backend_state),
      `) by node ${pin.made_by} at ${moment(pin.made_at)}; recognised by ${pin.rule || pin.by}, `,
      `moved ${counted(pin.epoch, "time")}, expires in ${duration(pin.expires_in_s)} unless used.`,
      pin.home && ` Kept by ${pin.home}, ${copy}.`),
    element("ul", {}, ...pin.history.map((step) => element("li", {}, `${moment(step.at)}: ${step.what}`))));
}

byId("explain-form").addEventListener("submit", async (event) => {
  event.preventDefault();
  try {
    showExplanation(await ask("/v1/explain", { pool: byId("explain-pool").value.trim(), key: byId("explain-key").value }));
  } catch (error) {
    update(byId("answer"), element("p", {}, error.message || "The token is missing."));
  }
});
