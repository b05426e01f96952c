//! `roomcast status`: queries a server's status endpoint.

use std::error::Error;
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::HOST;
use axum::http::{Request, StatusCode, Uri};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::table::{cluster_table, own_table};
use super::{escape, print};
use crate::base::parse::own_addresses;
use crate::gossip::readiness::{Readiness, UNLISTED_MS};
use crate::status::{ClusterReport, Report};

/// How long to wait for a server's response.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a server that cannot answer for the cluster yet is queried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The maximum response size, in bytes.
const MAX_BYTES: usize = 256 << 20;

/// With `check`, a cluster that is not known to be healthy is an error, and so is one with fewer ready servers.
pub(super) async fn run(
    addr: Option<String>,
    check: Option<usize>,
    json: bool,
) -> Result<(), Box<dyn Error>> {
    let set = std::env::var("ROOMCAST_STATUS").unwrap_or_default();
    let url = status_url(&addr.unwrap_or_else(|| status_of(&set)))?;
    let own = fetch::<Report>(&url, "status").await?;
    let (own, _) =
        own.ok_or_else(|| format!("{url}/status is not a roomcast status endpoint: 404 Not Found"))?;
    let mut cluster = fetch::<ClusterReport>(&url, "cluster").await?;
    let deadline = Instant::now() + Duration::from_millis(UNLISTED_MS);
    while check.is_some()
        && cluster.as_ref().is_some_and(|(it, _)| awaits_dns(it))
        && Instant::now() < deadline
    {
        sleep(RETRY_PAUSE).await;
        cluster = fetch(&url, "cluster").await?;
    }
    if let (Some((_, response)), true) = (&cluster, json) {
        print(io::stdout(), &format!("{}\n", escape(String::from_utf8_lossy(response).trim_end())))?;
    } else if !json {
        let all = cluster.as_ref().map(|(cluster, _)| cluster_table(cluster)).unwrap_or_default();
        print(io::stdout(), &(own_table(&own, cluster.as_ref().map(|(cluster, _)| cluster)) + &all))?;
    }
    match cluster {
        None if check.is_some() || json => {
            Err(format!("the server at {url} is too old to answer for the cluster: query another one").into())
        }
        Some((cluster, _)) => Ok(check.map_or(Ok(()), |expected| judge(&cluster, expected))?),
        None => Ok(()),
    }
}

/// Whether the report is from a new pod that has not found the others yet.
fn awaits_dns(cluster: &ClusterReport) -> bool {
    cluster
        .servers
        .iter()
        .any(|it| it.id == cluster.node && it.why_not_ready.as_deref().is_some_and(Readiness::is_unlisted))
}

fn judge(cluster: &ClusterReport, expected: usize) -> Result<(), String> {
    let count = |state: &str| cluster.servers.iter().filter(|server| server.state == state).count();
    let ready = count("ready");
    // The report only infers how many servers there should be.
    let is_healthy =
        cluster.healthy || (expected > 0 && cluster.problems.iter().all(|it| it.kind == "missing"));
    match count("too_old") {
        _ if !is_healthy => Err("the cluster is not healthy".to_owned()),
        _ if ready >= expected => Ok(()),
        0 => Err(format!("expected {expected} ready servers, found {ready}")),
        old => Err(format!(
            "expected {expected} ready servers, found {ready}, and {old} that were built without the feature `status`"
        )),
    }
}

/// Returns the decoded response and its raw body, or `None` for status 404.
async fn fetch<T: DeserializeOwned>(url: &str, path: &str) -> Result<Option<(T, Bytes)>, Box<dyn Error>> {
    let url = format!("{url}/{path}");
    let late = |_| Err(format!("no response within {STATUS_TIMEOUT:?}").into());
    let response = timeout(STATUS_TIMEOUT, get(&url)).await.unwrap_or_else(late);
    let response = response
        .map_err(|error| format!("{url} does not answer: {error}. Is ROOMCAST_STATUS set on that server?"))?;
    let Some(response) = response else { return Ok(None) };
    let decoded = serde_json::from_slice(&response)
        .map_err(|error| format!("{url} is not a roomcast status endpoint: {error}"))?;
    Ok(Some((decoded, response)))
}

/// The address to query, given `set`, the value of `ROOMCAST_STATUS`. Falls back to the default address.
fn status_of(set: &str) -> String {
    let Some(mut addr) = own_addresses(set).first().copied() else { return "127.0.0.1:9001".into() };
    if addr.ip().is_unspecified() {
        addr.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    addr.to_string()
}

/// The base URL of the status endpoint, from an address or a dashboard URL.
fn status_url(addr: &str) -> Result<String, String> {
    if addr.starts_with("https:") {
        return Err(format!(
            "{addr} uses TLS, which this command does not support: pass the server's own address"
        ));
    }
    let addr = addr
        .strip_prefix("http://")
        .unwrap_or(addr)
        .trim_end_matches('/')
        .trim_end_matches("/status")
        .trim_end_matches("/cluster");
    // The resolver would treat a bare number as an IPv4 address.
    let port = addr.strip_prefix(':').unwrap_or(addr);
    let host = if port.parse::<u16>().is_ok() { format!("127.0.0.1:{port}") } else { addr.to_owned() };
    Ok(format!("http://{host}"))
}

/// Returns the body of a GET response, or `None` for status 404.
async fn get(url: &str) -> Result<Option<Bytes>, Box<dyn Error>> {
    let url: Uri = url.parse()?;
    let host = url.authority().ok_or("the URL has no host")?.as_str();
    let addr = if url.port().is_some() { host.to_owned() } else { format!("{host}:80") };
    let (mut sender, connection) = http1::handshake(TokioIo::new(TcpStream::connect(addr).await?)).await?;
    let request = Request::get(url.path()).header(HOST, host).body(Body::empty())?;
    let response = async move {
        let response = sender.send_request(request).await?;
        let is_found = response.status() != StatusCode::NOT_FOUND;
        Ok(is_found.then_some(to_bytes(Body::new(response.into_body()), MAX_BYTES).await?))
    };
    // The connection closes after the response, because `sender` is dropped.
    tokio::join!(response, connection).0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;

    #[test]
    #[ignore = "real time"]
    fn the_status_is_found_by_an_address_or_the_url_of_the_dashboard() {
        for addr in
            ["127.0.0.1:9001", ":9001", "9001", "http://127.0.0.1:9001/", "http://127.0.0.1:9001/status"]
        {
            assert_eq!(status_url(addr).unwrap(), "http://127.0.0.1:9001");
        }
        assert!(status_url("https://127.0.0.1:9001").unwrap_err().contains("uses TLS"));
        let set = ["", "0.0.0.0:9101", "127.0.0.1:9101-9108"].map(status_of);
        assert_eq!(set, ["127.0.0.1:9001", "127.0.0.1:9101", "127.0.0.1:9101"]);
    }

    #[tokio::test]
    #[ignore = "real time"]
    async fn the_status_is_found_at_names_and_at_ipv6_addresses() {
        let node = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        for listen in ["127.0.0.1:0", "[::1]:0"] {
            // Not every machine has IPv6.
            let Ok(server) = crate::status::serve(&node, listen).await else { continue };
            let addr = server.local_addr();
            let host = if addr.is_ipv4() { "localhost".to_owned() } else { "[::1]".to_owned() };
            let url = status_url(&format!("{host}:{}", addr.port())).unwrap();
            let (report, _) = fetch::<Report>(&url, "status").await.unwrap().unwrap();
            assert_eq!(report.node, node.id().as_str());
        }
    }
}
