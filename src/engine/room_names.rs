//! Compares the rooms of a message with those of each recipient (pure).
//!
//! A post to the rooms of 20,000 followers has as many recipients, and one client can be in thousands of rooms. So a comparison walks the
//! shorter of the two lists.

use std::cell::OnceCell;
use std::sync::Arc;

use crate::base::hash::{HashMap, HashSet};

/// Up to this many names, a search is faster than building a set.
const FEW: usize = 8;

/// The rooms of one message. Use the same value for all its recipients.
pub(crate) struct RoomNames<'a, R> {
    list: &'a [R],
    set: OnceCell<HashSet<&'a str>>,
}

impl<'a, R: AsRef<str>> RoomNames<'a, R> {
    pub(crate) fn new(list: &'a [R]) -> Self {
        Self { list, set: OnceCell::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        let mut names = self.list.iter().map(R::as_ref);
        if self.list.len() <= FEW {
            return names.any(|other| other == name);
        }
        self.set.get_or_init(|| names.collect()).contains(name)
    }

    /// Whether one of a client's rooms is among these, and meets a condition.
    pub(crate) fn any_of<T>(&self, own: &HashMap<Arc<str>, T>, is_wanted: impl Fn(&str, &T) -> bool) -> bool {
        if self.list.len() <= own.len().max(FEW) {
            self.list.iter().map(R::as_ref).any(|name| own.get(name).is_some_and(|it| is_wanted(name, it)))
        } else {
            own.iter().any(|(name, it)| self.contains(name) && is_wanted(name, it))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_result_does_not_depend_on_which_list_is_longer() {
        for (named, joined) in [(3, 40), (40, 3), (40, 50), (3, 2)] {
            let list = Vec::from_iter((0..named).map(|number| number.to_string()));
            let own: HashMap<Arc<str>, _> =
                (1..joined).map(|number| (number.to_string().into(), number)).collect();
            let names = RoomNames::new(&list);
            for number in 0..60 {
                assert_eq!(names.contains(&number.to_string()), number < named);
                assert_eq!(
                    names.any_of(&own, |_, it| *it == number),
                    (1..named.min(joined)).contains(&number)
                );
            }
        }
    }
}
