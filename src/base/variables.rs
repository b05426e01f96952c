//! The environment variables of a program.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::Deserialize;

/// The variables that a binding has passed, and otherwise those of the process. A language's runtime may keep its own.
#[derive(Default, Deserialize)]
pub(crate) struct Variables(BTreeMap<String, String>);

impl Variables {
    /// A value that is not UTF-8 is kept with replacement characters, so that an error can show it. An empty one is kept too, because a
    /// reference such as `$(NAME)` expands to it, as in Kubernetes.
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        let inherited = || Some(std::env::var_os(name)?.to_string_lossy().into_owned());
        self.own(name).map(str::to_owned).or_else(inherited)
    }

    pub(crate) fn names(&self) -> BTreeSet<String> {
        let inherited = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        inherited.chain(self.0.keys().cloned()).collect()
    }

    /// The temporary folder. A path that is not UTF-8 is intact only in the process.
    #[cfg(feature = "bridge")]
    pub(crate) fn temp_dir(&self) -> std::path::PathBuf {
        let names: &[&str] = if cfg!(windows) { &["TMP", "TEMP"] } else { &["TMPDIR"] };
        let own = names.iter().filter_map(|name| self.own(name)).find(|path| !path.is_empty());
        own.filter(|path| !path.contains(char::REPLACEMENT_CHARACTER)).map_or_else(temp_dir, Into::into)
    }

    fn own(&self, name: &str) -> Option<&str> {
        let is_same = |own: &str| own == name || cfg!(windows) && own.eq_ignore_ascii_case(name);
        self.0.iter().find(|(own, _)| is_same(own)).map(|(_, value)| value.as_str())
    }
}

/// Describes a reference in the error for a token or a secret, which must not quote it.
pub(crate) const UNEXPANDED: &str = "an unexpanded reference to a variable, such as $(...) or ${...}";

/// The positions of the references `$(NAME)` and `${NAME}` in a text, with their brackets. Of nested ones, only the innermost counts.
pub(crate) fn references(text: &str) -> impl Iterator<Item = Range<usize>> {
    let opens = |(start, _): (usize, &str)| match text.as_bytes().get(start + 1)? {
        b'(' => Some((start, ')')),
        b'{' => Some((start, '}')),
        _ => None,
    };
    let mut openings = text.match_indices('$').filter_map(opens).peekable();
    let candidates = std::iter::from_fn(move || {
        let (start, closing) = openings.next()?;
        let next = openings.peek().map_or(text.len(), |(next, _)| *next);
        Some(text[start..next].find(closing).map(|last| start..start + last + 1))
    });
    candidates.flatten()
}

/// The value of `TEST_ROOMCAST_<name>`, by which roomcast's own tests change what no setting does.
pub(crate) fn of_tests<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(format!("TEST_ROOMCAST_{name}")).ok()?.parse().ok()
}

/// The temporary folder of the process.
#[cfg(any(feature = "bridge", test))]
#[expect(clippy::disallowed_methods, reason = "an empty path is replaced")]
pub(crate) fn temp_dir() -> std::path::PathBuf {
    let path = std::env::temp_dir();
    if path.as_os_str().is_empty() { "/tmp".into() } else { path }
}
