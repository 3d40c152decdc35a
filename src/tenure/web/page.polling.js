// Schedules the polls. Any module can ask for one, without importing the pages that a poll renders.
let poll = null;
let timer = null;
// Increases whenever a poll is scheduled, which makes all earlier polls obsolete.
let generation = 0;

// Call `callback` now, and after each `pollIn`. Its argument is a function that says whether the poll is still current.
export function startPolling(callback) {
  poll = callback;
  pollNow();
}

function pollNow() {
  const started = generation;
  poll(() => generation === started);
}

// Schedule the next poll, and discard the response to any poll that is still in flight.
export function pollIn(ms) {
  generation += 1;
  clearTimeout(timer);
  if (!document.hidden) timer = setTimeout(pollNow, ms);
}
