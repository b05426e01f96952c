// The seeds of the quick, the slow and the nightly run.

const { ROOMCAST_SLOW, TEST_NIGHTLY } = process.env;

const QUICK_SEEDS = 2;

/** `selected` is the value of a variable that selects one seed. */
export function seedsToPlay(selected) {
  if (selected) return [Number(selected)];
  const slow = TEST_NIGHTLY === "1" ? 200 : 20;
  return Array.from({ length: ROOMCAST_SLOW === "1" ? slow : QUICK_SEEDS }, (_, index) => index + 1);
}
