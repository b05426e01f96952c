//! Lenient parsers for configuration values (pure). Each kind of value has one parser, shared by environment variables, the builder,
//! Node.js and the command line. Cluster names and secrets are parsed in `quic/tls/secret.rs`.

use std::net::SocketAddr;
use std::time::Duration;

/// The maximum number of ports in a range. While a server has no peers, it redials all of its seeds continually.
pub(crate) const MAX_PORTS: usize = 64;

/// Strips whitespace, a byte-order mark and quotes around a value. `docker --env-file` keeps quotes.
pub fn plain(text: &str) -> &str {
    let trim = |text| str::trim_matches(text, |c: char| c.is_whitespace() || c == '\u{feff}');
    let text = trim(text);
    let unquoted = ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote));
    unquoted.map_or(text, trim)
}

/// Splits a list into items. Separators are commas, semicolons, whitespace, quotes, YAML dashes and JSON brackets.
pub(crate) fn list(text: &str) -> Vec<String> {
    let is_separator = |c: char| c.is_whitespace() || matches!(c, ',' | ';' | '"' | '\'' | '\u{feff}');
    let parts = text.split(is_separator).filter(|part| !matches!(*part, "" | "-" | "[" | "]"));
    parts.map(str::to_owned).collect()
}

/// Expands `host:first-last` into one address per port. Text without a range yields one address. `udp://host:port` and `host:port/udp` are
/// equivalent to `host:port`.
pub(crate) fn each_port(text: &str) -> Vec<String> {
    let text = plain(text);
    let address = text.strip_prefix("udp://").unwrap_or(text).trim_end_matches('/');
    let address = address.strip_suffix("/udp").unwrap_or(address);
    let range = || {
        let (host, ports) = address.rsplit_once(':')?;
        let (first, last) = ports.split_once('-')?;
        let ports = first.parse::<u16>().ok()?..=last.parse::<u16>().ok()?;
        let addresses: Vec<String> = ports.map(|port| format!("{host}:{port}")).collect();
        (1..=MAX_PORTS).contains(&addresses.len()).then_some(addresses)
    };
    range().unwrap_or_else(|| vec![address.to_owned()])
}

/// Parses local listen addresses such as `0.0.0.0:7946`, `:7946` or `localhost:7946-7953`. Empty if the text is invalid.
pub fn own_addresses(text: &str) -> Vec<SocketAddr> {
    let parse = |address: String| {
        let (host, port) = address.rsplit_once(':')?;
        let host = match host {
            "" | "*" => "0.0.0.0",
            "localhost" => "127.0.0.1",
            host => host,
        };
        format!("{host}:{port}").parse().ok()
    };
    each_port(text).into_iter().map(parse).collect::<Option<_>>().unwrap_or_default()
}

/// Binds a TCP listener to a local address. Given a port range, it uses the first free port.
pub(crate) fn bind(addr: &str) -> std::io::Result<std::net::TcpListener> {
    let addr = addr.trim_end_matches('/');
    let listener = match &own_addresses(addr)[..] {
        // A host name, which can resolve to several addresses, as `localhost` does.
        [] => std::net::TcpListener::bind(addr)?,
        [_] if addr.starts_with("localhost") => std::net::TcpListener::bind(addr)?,
        addresses => std::net::TcpListener::bind(addresses)?,
    };
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Parses a byte size such as `67108864`, `64MiB` or `1.5 gb`, ignoring case. As in Kubernetes and Redis, `M` alone is a million, and with
/// `i` or `B` it is 1024 * 1024.
pub fn bytes(text: &str) -> Option<usize> {
    let (number, unit) = number_and_unit(text);
    if matches!(&*unit, "" | "b") {
        return number.parse().ok();
    }
    let power = "kmgt".find(unit.chars().next()?)? + 1;
    let step: f64 = match &unit[1..] {
        "" => 1000.0,
        "i" | "b" | "ib" => 1024.0,
        _ => return None,
    };
    // The cast saturates on overflow.
    Some((number.parse::<f64>().ok()? * step.powi(power as i32)) as usize)
}

/// Parses a duration such as `500ms`, `90s` or `1.5 min`, ignoring case. The unit is required: a bare number means milliseconds in Node.js,
/// and seconds in Kubernetes.
pub fn duration(text: &str) -> Option<Duration> {
    let (number, unit) = number_and_unit(text);
    let unit_seconds = match &*unit {
        "ms" => 0.001,
        "s" => 1.0,
        "m" | "min" => 60.0,
        _ => return None,
    };
    Duration::try_from_secs_f64(number.parse::<f64>().ok()? * unit_seconds).ok()
}

/// Splits a quantity into its number and its unit in lower case.
fn number_and_unit(text: &str) -> (&str, String) {
    let text = plain(text);
    let (number, unit) =
        text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    (number, unit.trim().to_ascii_lowercase())
}

/// The known name closest to a misspelled one, for "did you mean" suggestions.
pub fn closest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let distance = |other: &str| distance(name, other);
    let near = known.into_iter().filter(|other| distance(other) <= name.len().max(other.len()) / 2);
    near.min_by_key(|other| distance(other))
}

/// The edit distance with insertions and deletions only, ignoring case.
pub(crate) fn distance(a: &str, b: &str) -> usize {
    a.len() + b.len() - 2 * common_subsequence_len(a, b)
}

/// The length of the longest common subsequence, ignoring case.
fn common_subsequence_len(a: &str, b: &str) -> usize {
    let mut lengths = vec![0; b.len() + 1];
    for a in a.bytes() {
        let mut before = 0;
        for (at, b) in b.bytes().enumerate() {
            let above = lengths[at + 1];
            lengths[at + 1] = if a.eq_ignore_ascii_case(&b) { before + 1 } else { above.max(lengths[at]) };
            before = above;
        }
    }
    lengths[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surrounding_whitespace_and_quotes_are_stripped() {
        for text in ["a b", " a b\r\n", "\"a b\"", "\u{feff}'a b'\n", "\" a b \""] {
            assert_eq!(plain(text), "a b", "{text:?}");
        }
        for text in ["\"", "\"a'", "a\"b\""] {
            assert_eq!(plain(text), text);
        }
        assert_eq!(plain("''"), "");
    }

    #[test]
    fn lists_accept_common_separators() {
        for text in [
            "a:1,b:2",
            "a:1, b:2,",
            "a:1;b:2",
            "  a:1\n  b:2\n",
            "- a:1\r\n- b:2\r\n",
            "\"a:1\",\"b:2\"",
            "\u{feff}[ 'a:1', 'b:2' ]",
        ] {
            assert_eq!(list(text), ["a:1", "b:2"], "{text:?}");
        }
        assert_eq!(list("[fd00::7]:1 [fd00::8]:1"), ["[fd00::7]:1", "[fd00::8]:1"]);
        assert!(list(" , ").is_empty());
    }

    #[test]
    fn addresses_accept_shorthands_and_port_ranges() {
        let named = |text| own_addresses(text).iter().map(ToString::to_string).collect::<Vec<_>>();
        for (text, address) in [
            ("10.0.0.7:7946", "10.0.0.7:7946"),
            ("[::]:7946", "[::]:7946"),
            (":7946", "0.0.0.0:7946"),
            ("*:7946", "0.0.0.0:7946"),
            ("localhost:7946", "127.0.0.1:7946"),
            ("udp://0.0.0.0:7946/", "0.0.0.0:7946"),
            ("\"0.0.0.0:7946/udp\"", "0.0.0.0:7946"),
        ] {
            assert_eq!(named(text), [address], "{text}");
        }
        assert_eq!(named(":7946-7947"), ["0.0.0.0:7946", "0.0.0.0:7947"]);
        // A bare port is ambiguous: it could mean all interfaces or only loopback.
        for text in [
            "",
            "7946",
            "10.0.0.7",
            "fd00::7",
            "chat:7946",
            "http://0.0.0.0:7946",
            ":",
            ":65536",
            ":1-65",
            ":2-1",
        ] {
            assert!(named(text).is_empty(), "{text}");
        }
        assert_eq!(each_port("udp://peers:7946-7947"), ["peers:7946", "peers:7947"]);
    }

    #[test]
    fn sizes_accept_decimal_and_binary_units() {
        for (text, size) in [
            ("67108864", 64 << 20),
            ("64MiB", 64 << 20),
            ("64Mi", 64 << 20),
            ("64MB", 64 << 20),
            ("\"64 mb\"", 64 << 20),
            ("64M", 64_000_000),
            ("64m", 64_000_000),
            ("1g", 1_000_000_000),
            ("1.5GiB", 3 << 29),
            ("512k", 512_000),
            ("512kB", 512 << 10),
            ("7b", 7),
            ("99999999999T", usize::MAX),
        ] {
            assert_eq!(bytes(text), Some(size), "{text}");
        }
        assert_eq!(bytes(&usize::MAX.to_string()), Some(usize::MAX));
        for text in ["", "M", "much", "-1", "1.5", "64 MiB/s", "64e6", "1.2.3M", "64 %", "64é"] {
            assert_eq!(bytes(text), None, "{text}");
        }
    }

    #[test]
    fn durations_need_a_unit() {
        for (text, ms) in [("500ms", 500), ("90s", 90_000), ("'2M'", 120_000), ("1.5 min", 90_000), ("0s", 0)]
        {
            assert_eq!(duration(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "60", "s", "-1s", "1m30s", "1.2.3s", "5é", "99999999999999999999999s"] {
            assert_eq!(duration(text), None, "{text}");
        }
    }

    #[test]
    fn the_closest_name_is_suggested_for_a_typo() {
        let known = ["SECRET", "SECRET_FILE", "SEEDS", "CERT", "CLUSTER", "MEMORY_BYTES", "ID", "LISTEN"];
        for (name, meant) in [
            ("SEED", Some("SEEDS")),
            ("SEDES", Some("SEEDS")),
            ("seeds", Some("SEEDS")),
            ("SECERT", Some("SECRET")),
            ("SECRETFILE", Some("SECRET_FILE")),
            ("MEMORY", Some("MEMORY_BYTES")),
            ("CLUSTER_NAME", Some("CLUSTER")),
            ("PORT", None),
            ("", None),
            ("é", None),
        ] {
            assert_eq!(closest(name, known), meant, "{name}");
        }
    }
}
