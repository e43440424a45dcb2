// Ranks the results of the site's search. A heading of the manual ranks above a Python name, and a Python name above a
// word in the text. The pages for contributors and the changelog rank below the manual.
var Scorer = {
  score: ([page, , , , score]) => (/DESIGN$|^CONTRIBUTING$|^CHANGELOG$|^docs\/internals$/.test(page) ? score / 3 : score),
  title: 15,
  partialTitle: 7,
  objNameMatch: 11,
  objPartialMatch: 4,
  objPrio: {},
  objPrioDefault: 0,
  term: 5,
  partialTerm: 2,
};
