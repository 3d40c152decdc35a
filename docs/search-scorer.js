// Ranks the site's search results. The weights are Sphinx's defaults, with three additions:
//
// - A page or section whose title contains the whole query comes first.
// - Several words usually describe a symptom, so a page of the runbook comes next if it has them all. Otherwise it
//   would lose to every page that has one of the words in a heading. Among themselves, these pages keep their order.
// - The pages about tenure's internals come last, and so does the changelog, whose headings name many topics.
var Scorer = {
  score: ([page, title, anchor, , score]) => {
    const query = (new URLSearchParams(location.search).get("q") || "").trim().toLowerCase();
    const isInTitle = query && title.toLowerCase().split(" > ").at(-1).includes(query);
    if (isInTitle && !anchor) {
      return score + 20;
    }
    if (query.includes(" ") && (isInTitle || page.startsWith("docs/runbook"))) {
      return isInTitle ? score + 18 : 17 + score / 100;
    }
    const comesLast = /^(CHANGELOG|bench\/README|docs\/internals\/.*)$/.test(page);
    return comesLast ? score - 12 : score;
  },
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};
