//! Hash maps and sets that take their seeds from the system's entropy source.
//!
//! The default hasher of hashbrown seeds itself from addresses and the clock, so a simulation could not repeat its iteration order. This is
//! the same fast hash function, seeded through [`std::hash::RandomState`].

#![expect(clippy::disallowed_types, reason = "these aliases replace the default hasher")]

use std::hash::BuildHasher;
use std::sync::LazyLock;

use foldhash::SharedSeed;
use foldhash::fast::{FoldHasher, SeedableRandomState};

pub(crate) type HashMap<K, V, S = RandomState> = hashbrown::HashMap<K, V, S>;
pub(crate) type HashSet<T> = hashbrown::HashSet<T, RandomState>;

/// Builds the hashers for one map. Each map has its own seed.
#[derive(Debug, Clone)]
pub(crate) struct RandomState(SeedableRandomState);

impl Default for RandomState {
    fn default() -> Self {
        static SHARED: LazyLock<SharedSeed> = LazyLock::new(|| SharedSeed::from_u64(random_seed()));
        Self(SeedableRandomState::with_seed(random_seed(), &SHARED))
    }
}

impl BuildHasher for RandomState {
    type Hasher = FoldHasher<'static>;

    #[inline]
    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}

fn random_seed() -> u64 {
    std::hash::RandomState::new().hash_one(())
}
