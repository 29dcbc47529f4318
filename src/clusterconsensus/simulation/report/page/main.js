// Builds the page, and shows an error instead of a blank page if that fails.

function guarded(action) {
  try {
    action();
  } catch (error) {
    $("error").hidden = false;
    $("error").textContent = `This page failed to load: ${error}. The recording is in its source, as JSON.`;
    document.body.dataset.error = String(error);
    console.error(error);
  }
}

guarded(() => {
  readColours();
  showHead();
  showFilters();
  arrange();
  look(...aroundViolation());
  showLegend();
  showPanel(finding);
  selection.pinned = finding;
  showRest();
  showList();
  showCalls();
  canvas.setAttribute("aria-label", `Space-time diagram of ${run.members.length} members and ${messages.length} messages. ${data.verdict}. The list of events below has the same information as text.`);
  listen();
  // Draw immediately: a printed or headless page may never get an animation frame.
  document.body.dataset.drawn = paint();
  document.body.dataset.messages = messages.length;
});
