//! `POST /emit`, which lets programs in any language send events to clients across the cluster, move them between rooms, or disconnect
//! them. Every request needs the emit token.

use axum::Json;
use axum::body::{HttpBody, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use serde::{Deserialize, Deserializer};
use serde_json::json;
use serde_json::value::RawValue;

use crate::base::parse::plain;
use crate::engine::router::Receipt;
use crate::ingress::command::{Action, Command, Event, Lane, is_token, wait_for_bootstrap};
use crate::node::Node;
use crate::quic::wire::events::SocketIoParser;

/// The maximum body size, in bytes. The frame size limit also applies.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Larger bodies have a limit of their own, which bounds their memory.
const SMALL_BODY_BYTES: u64 = 32 << 10;

/// The request body. Unknown fields are rejected, because a misspelt `except` would reach more clients than intended.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Body<'a> {
    #[serde(default = "main_namespace")]
    namespace: String,
    #[serde(default, deserialize_with = "given")]
    rooms: Option<Vec<String>>,
    #[serde(default)]
    except: Vec<String>,
    event: Option<String>,
    server_event: Option<String>,
    #[serde(borrow, default, deserialize_with = "given")]
    data: Option<&'a RawValue>,
    #[serde(borrow)]
    args: Option<Vec<&'a RawValue>>,
    #[serde(default)]
    volatile: bool,
    /// Whether the servers use the MessagePack parser. Needed only if this server has no clients.
    #[serde(default)]
    msgpack: bool,
    join: Option<Vec<String>>,
    leave: Option<Vec<String>>,
    #[serde(default)]
    disconnect: bool,
    #[serde(default)]
    close: bool,
    /// Whether the response waits for a [flush](Node::flush).
    #[serde(default)]
    flush: bool,
}

pub(crate) async fn emit(
    State(node): State<Node>,
    request: Request,
) -> axum::response::Result<Json<serde_json::Value>> {
    let Some(token) = &node.inner.emit_token else {
        let reason = "emitting over HTTP is disabled: set ROOMCAST_EMIT_TOKEN for this server";
        return Err((StatusCode::NOT_FOUND, reason).into());
    };
    // Checked before the body is read, so that unauthenticated callers cannot exhaust memory.
    if !has_token(request.headers(), token) {
        let reason = "the token is missing or wrong: send the header `Authorization: Bearer TOKEN`";
        return Err((StatusCode::UNAUTHORIZED, reason).into());
    }
    wait_for_bootstrap(&node).await.map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason))?;
    let limits = &node.inner.request_limits;
    let is_small = request.body().size_hint().upper().is_some_and(|bytes| bytes <= SMALL_BODY_BYTES);
    let upload = if is_small { None } else { Some(limits.uploads.enter().await?) };
    let limit = MAX_BODY_BYTES.min(node.config().link.max_frame_bytes);
    let body = to_bytes(request.into_body(), limit).await;
    let body =
        body.map_err(|_| (StatusCode::PAYLOAD_TOO_LARGE, format!("the body exceeds {limit} bytes")))?;
    let (lane, server) = (Lane::enter(&node, body.len()).await, node.clone());
    let decode = move || {
        // .NET and PowerShell write a byte-order mark.
        let json = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body);
        let body: Body<'_> =
            serde_json::from_slice(json).map_err(|error| format!("invalid JSON: {error}"))?;
        Ok((body.flush, body.into_command(&server)?, server))
    };
    let invalid = |error| (StatusCode::BAD_REQUEST, error);
    let (flushes, command, server) = lane.run(decode).await.map_err(invalid)?;
    // Before the emit, so that a refused request can be repeated.
    let _flush = if flushes { Some(limits.flushes.enter().await?) } else { None };
    let Receipt { queued, dropped, .. } =
        lane.run(move || command.execute_on(&server)).await.map_err(invalid)?;
    drop((lane, upload));
    if flushes {
        node.flush().await.map_err(|error| (StatusCode::GATEWAY_TIMEOUT, error.to_string()))?;
    }
    let missing: Vec<String> = dropped.iter().map(|(server, reason)| format!("{server}: {reason}")).collect();
    Ok(Json(json!({ "servers": queued + 1, "missing": missing })))
}

/// Accepts a quoted token, because programs may copy the quotes from their configuration.
fn has_token(headers: &HeaderMap, token: &str) -> bool {
    let given = headers.get(header::AUTHORIZATION).and_then(|value| str::from_utf8(value.as_bytes()).ok());
    let Some((scheme, given)) = given.and_then(|given| given.split_once(' ')) else { return false };
    // The scheme is case-insensitive (RFC 9110, section 11.1).
    scheme.eq_ignore_ascii_case("Bearer") && is_token(plain(given).as_bytes(), token)
}

impl Body<'_> {
    fn into_command(self, node: &Node) -> Result<Command, String> {
        if self.rooms.as_ref().is_some_and(Vec::is_empty) {
            return Err("`rooms` is empty: name a room, or omit the field to select all clients".into());
        }
        let args = match (self.data, self.args) {
            (Some(_), Some(_)) => {
                return Err("expected `data`, which is one argument, or `args`, not both".into());
            }
            (Some(data), None) => Some(vec![data]),
            (None, args) => args,
        };
        let is_event = self.event.is_some() || self.server_event.is_some();
        let event = |name: String| Event::from_json(&name, args.iter().flatten().map(|arg| arg.get()));
        let action = match (self.event, self.server_event, self.join, self.leave, self.disconnect) {
            (Some(name), None, None, None, false) => {
                let parser =
                    if self.msgpack { SocketIoParser::MsgPack } else { node.engine().adapters.parser() };
                Action::Emit { event: event(name)?, volatile: self.volatile, parser }
            }
            (None, Some(name), None, None, false) if self.rooms.is_none() && self.except.is_empty() => {
                Action::ServerEvent(event(name)?)
            }
            (None, Some(_), None, None, false) => {
                return Err("`serverEvent` cannot be combined with `rooms` or `except`".into());
            }
            (None, None, Some(rooms), None, false) => Action::Join { rooms, values: None },
            (None, None, None, Some(rooms), false) => Action::Leave(rooms),
            (None, None, None, None, true) => Action::Disconnect { close: self.close },
            _ => {
                let reason = "expected one of `event` (with `data` or `args`), `serverEvent`, `join`, `leave` and `disconnect`";
                return Err(reason.into());
            }
        };
        if (args.is_some() || self.volatile) && !is_event {
            return Err("`data`, `args` and `volatile` require an event".into());
        }
        if self.flush && self.volatile {
            return Err(
                "`flush` cannot be combined with `volatile`, because nothing confirms a volatile event"
                    .into(),
            );
        }
        if self.close && !self.disconnect {
            return Err("`close` requires `disconnect`".into());
        }
        Ok(Command { namespace: self.namespace, rooms: self.rooms, except: self.except, action })
    }
}

fn main_namespace() -> String {
    "/".to_owned()
}

/// Deserializes an optional field without treating `null` as absent. So `null` for `rooms` is an error and does not select all clients,
/// and `null` for `data` is a value.
fn given<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}
