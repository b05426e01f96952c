//! Serves the browser client with axum.

use std::future::ready;

use axum::Router;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use xxhash_rust::xxh3::xxh3_64;

use super::{CONTENT_TYPE, MODULE, SCRIPT};

/// Serves [`MODULE`] at `/client.mjs`, and [`SCRIPT`] at `/client.global.js`, below the path where you nest it. Needs the feature `status`.
///
/// Browsers revalidate their copy by its `ETag` on each page load, so they get a new client as soon as the server is updated. Pages of
/// any origin may import the module.
///
/// ```
/// let app: axum::Router = axum::Router::new().nest("/roomcast", roomcast::client::router());
/// ```
pub fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new().route("/client.mjs", file(MODULE)).route("/client.global.js", file(SCRIPT))
}

fn file<S: Clone + Send + Sync + 'static>(code: &'static str) -> MethodRouter<S> {
    let etag = format!("\"{:016x}\"", xxh3_64(code.as_bytes()));
    get(move |request: HeaderMap| ready(respond(code, &etag, &request)))
}

fn respond(code: &'static str, etag: &str, request: &HeaderMap) -> Response {
    let headers = [
        (header::ETAG, etag),
        (header::CACHE_CONTROL, "no-cache"),
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
    ];
    if is_cached(etag, request) {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, [(header::CONTENT_TYPE, CONTENT_TYPE)], code).into_response()
}

/// Whether `If-None-Match` matches. The comparison is weak, because a proxy that compresses the response prefixes the tag with `W/`.
fn is_cached(etag: &str, request: &HeaderMap) -> bool {
    let lists = request.get_all(header::IF_NONE_MATCH).iter().filter_map(|list| list.to_str().ok());
    let mut tags = lists.flat_map(|list| list.split(',')).map(str::trim);
    tags.any(|tag| tag == "*" || tag.trim_start_matches("W/") == etag)
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use axum::http::Request;
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;

    use super::*;

    async fn fetch(path: &str, cached: Option<&str>) -> (u16, HeaderMap, String) {
        let mut request = Request::get(path);
        if let Some(tags) = cached {
            request = request.header(header::IF_NONE_MATCH, tags);
        }
        let response = TowerToHyperService::new(router::<()>()).call(request.body(Body::empty()).unwrap());
        let (head, body) = response.await.unwrap().into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        (head.status.as_u16(), head.headers, String::from_utf8(body.into()).unwrap())
    }

    #[tokio::test]
    async fn both_files_are_served_and_revalidated() {
        let mut other_etag = None::<String>;
        for (path, code) in [("/client.mjs", MODULE), ("/client.global.js", SCRIPT)] {
            let (status, headers, body) = fetch(path, other_etag.as_deref()).await;
            assert_eq!((status, &*body), (200, code));
            assert_eq!(headers[header::CONTENT_TYPE], CONTENT_TYPE);
            assert_eq!(headers[header::CACHE_CONTROL], "no-cache");
            assert_eq!(headers[header::ACCESS_CONTROL_ALLOW_ORIGIN], "*");
            let etag = headers[header::ETAG].to_str().unwrap();
            for cached in [etag, &format!("\"old\", W/{etag}"), "*"] {
                let (status, headers, body) = fetch(path, Some(cached)).await;
                assert_eq!((status, &*body), (304, ""), "{cached}");
                assert_eq!(headers[header::ETAG], etag);
            }
            other_etag = Some(etag.to_owned());
        }
    }
}
