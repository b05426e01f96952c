//! Decodes lists without trusting the length that the peer sends.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use smallvec::SmallVec;

use super::MAX_ROOMS;

/// Decodes a list of at most [`MAX_ROOMS`] items one by one, so that memory use is bounded by the bytes actually received. `SmallVec`'s own
/// implementation has no such limit, and would let a 5-byte frame allocate 1 MiB.
pub(crate) fn read<'de, D, T, const N: usize>(deserializer: D) -> Result<SmallVec<T, N>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    deserializer.deserialize_seq(Items(PhantomData))
}

struct Items<T, const N: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const N: usize> Visitor<'de> for Items<T, N> {
    type Value = SmallVec<T, N>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {MAX_ROOMS} items")
    }

    fn visit_seq<S: SeqAccess<'de>>(self, mut seq: S) -> Result<Self::Value, S::Error> {
        let mut items = SmallVec::new();
        while let Some(item) = seq.next_element()? {
            if items.len() == MAX_ROOMS {
                return Err(serde::de::Error::invalid_length(MAX_ROOMS + 1, &self));
            }
            items.push(item);
        }
        Ok(items)
    }
}

#[cfg(test)]
mod tests {
    use serde::de::value::{Error, SeqDeserializer};

    use super::*;

    /// A list of two numbers whose length field claims far more.
    struct Claim(u32);

    impl Iterator for Claim {
        type Item = u32;

        fn next(&mut self) -> Option<u32> {
            self.0 += 1;
            (self.0 <= 2).then_some(self.0)
        }

        fn size_hint(&self) -> (usize, Option<usize>) {
            let left = if self.0 < 2 { usize::MAX / 2 } else { 0 };
            (left, Some(left))
        }
    }

    #[test]
    fn a_declared_length_is_not_preallocated() {
        let list: SmallVec<u32, 1> = read(SeqDeserializer::<_, Error>::new(Claim(0))).unwrap();
        assert_eq!(list.to_vec(), [1, 2]);
        assert!(list.capacity() < 100);
        let plain = SmallVec::<u32, 1>::deserialize(SeqDeserializer::<_, Error>::new(Claim(0))).unwrap();
        assert!(plain.capacity() > 100_000, "no need for `read`");
    }
}
