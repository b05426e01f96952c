// The report's answers to three questions: what has failed, are clients affected, and what is there to do?

/**
 * Updates the sentences in place, so that selected text stays selected.
 * @param {Assessment | undefined} assessment
 * @param {Map<string, string>} names Replacements for the server names in the sentences.
 */
function showAnswers(assessment, names) {
  $("answers").hidden = !assessment;
  const { headline, failures = [], clients = [], actions = [] } = assessment ?? {};
  const answers = { failures: headline && !failures.length ? [`${headline}.`] : failures, clients, actions };
  for (const [question, sentences] of Object.entries(answers)) {
    const list = $(`answer-${question}`);
    while (list.children.length > sentences.length) list.lastElementChild?.remove();
    while (list.children.length < sentences.length) list.append(element("li"));
    sentences.forEach((sentence, at) => {
      write(list.children[at], abbreviate(sentence, names));
      list.children[at].setAttribute("title", sentence);
    });
  }
}
