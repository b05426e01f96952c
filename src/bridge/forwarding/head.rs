//! Checks the head of a request that a binding's web server has parsed, so that the owner reads the same request or none (pure).

use std::borrow::Cow;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};

pub type Headers = Vec<(String, Vec<u8>)>;

/// The limit for the header lines of a request. It is the default of Node.js. A `HeaderMap` panics at about 25,000 names.
const MAX_HEADERS: usize = 1000;
/// The status for headers that cannot be forwarded whole.
const UNFIT_HEADERS: StatusCode = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;

/// The head of a request that is valid in HTTP/1.1. Each error is the status of the refusal.
pub(super) struct Head {
    method: Method,
    target: Vec<u8>,
    /// In the client's order and letter case.
    lines: Headers,
    pub(super) headers: HeaderMap,
}

impl Head {
    pub(super) fn new(method: &str, target: Vec<u8>, mut lines: Headers) -> Result<Self, StatusCode> {
        let method = method.parse().map_err(|_| StatusCode::BAD_REQUEST)?;
        if target.is_empty() || target.iter().any(|byte| *byte == b' ' || byte.is_ascii_control()) {
            return Err(StatusCode::BAD_REQUEST);
        }
        // These are the pseudo-headers of HTTP/2.
        lines.retain(|(name, _)| !name.starts_with(':'));
        if lines.len() > MAX_HEADERS {
            return Err(UNFIT_HEADERS);
        }
        let mut headers = HeaderMap::new();
        for (name, value) in &lines {
            let name = HeaderName::try_from(name).map_err(|_| UNFIT_HEADERS)?;
            let value = HeaderValue::from_bytes(value).map_err(|_| UNFIT_HEADERS)?;
            headers.try_append(name, value).map_err(|_| UNFIT_HEADERS)?;
        }
        Ok(Self { method, target, lines, headers })
    }

    /// Reads a JSON list: the method, the URL, and alternating header names and values. Each character stands for one byte.
    pub(super) fn from_json(json: &str) -> Result<Self, StatusCode> {
        let texts: Vec<Cow<'_, str>> = serde_json::from_str(json).map_err(|_| StatusCode::BAD_REQUEST)?;
        let [method, target, headers @ ..] = &texts[..] else { return Err(StatusCode::BAD_REQUEST) };
        let lines =
            headers.as_chunks().0.iter().map(|[name, value]| Some((name.to_string(), latin1(value)?)));
        let lines: Option<Headers> = lines.collect();
        Self::new(method, latin1(target).ok_or(StatusCode::BAD_REQUEST)?, lines.ok_or(UNFIT_HEADERS)?)
    }

    pub(super) fn target(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.target)
    }

    /// The request for hyper, which computes the content length itself.
    pub(super) fn with_body(mut self, body: Body) -> Result<Request, StatusCode> {
        // The binding has read this as a part of the query, and hyper would cut it off.
        if self.target.contains(&b'#') {
            return Err(StatusCode::BAD_REQUEST);
        }
        let request = Request::builder().method(self.method).uri(self.target).body(body);
        let mut request = request.map_err(|_| StatusCode::BAD_REQUEST)?;
        self.headers.remove(CONTENT_LENGTH);
        *request.headers_mut() = self.headers;
        Ok(request)
    }

    /// The bytes of an upgrade request. It must not announce a body, because nothing follows it until the owner has answered.
    pub(super) fn to_upgrade(&self) -> Result<Vec<u8>, StatusCode> {
        let has_length = self.headers.get_all(CONTENT_LENGTH).iter().any(|length| length != "0");
        if has_length || self.headers.contains_key(TRANSFER_ENCODING) {
            return Err(StatusCode::BAD_REQUEST);
        }
        let mut parts = vec![self.method.as_str().as_bytes(), b" ", &self.target, b" HTTP/1.1\r\n"];
        for (name, value) in &self.lines {
            parts.extend([name.as_bytes(), b": ", value, b"\r\n"]);
        }
        parts.push(b"\r\n");
        Ok(parts.concat())
    }
}

fn latin1(text: &str) -> Option<Vec<u8>> {
    text.chars().map(|letter| u8::try_from(letter).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn upgrade(texts: &[&str]) -> Result<Vec<u8>, u16> {
        let head = Head::from_json(&serde_json::to_string(texts).unwrap());
        head.and_then(|head| head.to_upgrade()).map_err(|status| status.as_u16())
    }

    #[test]
    fn an_upgrade_keeps_its_bytes() {
        let bytes = upgrade(&["GET", "/ä?a#b", ":path", "/", "X-a", "ü", "Host", "", "x-A", "2"]).unwrap();
        assert_eq!(bytes, b"GET /\xe4?a#b HTTP/1.1\r\nX-a: \xfc\r\nHost: \r\nx-A: 2\r\n\r\n");
    }

    #[test]
    fn a_head_that_the_owner_could_read_differently_is_refused() {
        // The low byte of U+010A is a line feed.
        for target in ["", "/ HTTP/1.1", "/\r\nx: y", "/\u{10a}"] {
            assert_eq!(upgrade(&["GET", target]), Err(400), "{target}");
        }
        assert_eq!(upgrade(&["GET /", "/"]), Err(400));
        for [name, value] in [["a ", "b"], ["", "b"], ["a", "b\r\n c"], ["a", "\u{10a}"], ["a", "\0"]] {
            assert_eq!(upgrade(&["GET", "/", name, value]), Err(431), "{name}: {value}");
        }
        assert_eq!(upgrade(&["GET", "/", "Content-Length", "5"]), Err(400));
        assert_eq!(upgrade(&["GET", "/", "Transfer-Encoding", "chunked"]), Err(400));
        assert!(upgrade(&["GET", "/", "Content-Length", "0"]).is_ok());
    }

    #[test]
    fn the_number_of_headers_is_limited() {
        for (count, refusal) in [(MAX_HEADERS, None), (MAX_HEADERS + 1, Some(UNFIT_HEADERS))] {
            let lines = (0..count).map(|number| (format!("h{number}"), Vec::new())).collect();
            assert_eq!(Head::new("GET", "/".into(), lines).err(), refusal);
        }
    }
}
