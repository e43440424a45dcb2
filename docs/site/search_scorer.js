// Ranks the results of the site's search. Sphinx scores a page by its best single word, so that "add node" would find every
// page with "node" in a heading. Here, a page ranks by the heading that has the most words of the query.

// Pages that mention many topics without being their home.
const OVERVIEW_PAGES = /^docs\/\w+\/(api.*|benchmarks|celery|cli|django|kubernetes|python-api|semantics|sns|sqs|words)$/;

const stemsOf = (text) => {
  const words = splitQuery(text.toLowerCase()).filter((word) => !stopwords.has(word));
  return new Set(words.map((word) => new Stemmer().stemWord(word)));
};

// Returns a map from each page to the score of its best heading, from 0 to about 1.
const scoreHeadings = (query) => {
  const { alltitles, docnames, titles } = Search._index;
  const wanted = [...stemsOf(query)];
  const share = (...sets) => wanted.filter((word) => sets.some((set) => set.has(word))).length / (wanted.length || 1);
  const scores = new Map();
  for (const [heading, places] of Object.entries(alltitles)) {
    const words = stemsOf(heading);
    for (const [file] of places) {
      const title = stemsOf(titles[file]);
      // The page's title gives each heading its context, and a short heading is more to the point than a long one.
      const score = share(words, title) ** 2 + share(title) / 4 + share(words) / (4 + words.size);
      scores.set(docnames[file], Math.max(score, scores.get(docnames[file]) ?? 0));
    }
  }
  return scores;
};

const headingScores = new Map();

var Scorer = {
  score([page, , , , score]) {
    const query = new URLSearchParams(window.location.search).get("q") ?? "";
    if (!headingScores.has(query)) headingScores.set(query, scoreHeadings(query));
    const weight = page === "CHANGELOG" ? 0.3 : OVERVIEW_PAGES.test(page) ? 0.6 : 1;
    return weight * (score + 40 * (headingScores.get(query).get(page) ?? 0));
  },
  title: 15,
  partialTitle: 7,
  objNameMatch: 11,
  objPartialMatch: 4,
  objPrio: {},
  objPrioDefault: 0,
  term: 5,
  partialTerm: 2,
};
