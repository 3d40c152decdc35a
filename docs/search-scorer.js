// Ranks the site's search results. The weights are Sphinx's defaults. In addition, a page whose title contains the
// whole query comes before API entries, and before pages that only have one of its words in a heading.
var Scorer = {
  score: ([, title, anchor, , score]) => {
    const query = (new URLSearchParams(location.search).get("q") || "").trim().toLowerCase();
    return !anchor && query && title.toLowerCase().includes(query) ? score + 10 : score;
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
