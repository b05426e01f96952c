//! A batch of WebSocket messages between the engine and a binding: one unmasked frame for each, as a client gets them (pure).

use std::io::Cursor;

use bytes::{Buf, Bytes};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{Frame, FrameHeader};

/// Appends a text or binary message.
pub(super) fn append(message: Message, frames: &mut Vec<u8>) {
    let opcode = OpCode::Data(if message.is_text() { Data::Text } else { Data::Binary });
    let header = FrameHeader { opcode, ..FrameHeader::default() };
    header.format(message.len() as u64, frames).expect("a vector takes any header");
    frames.extend_from_slice(&message.into_data());
}

pub(super) fn split(mut frames: Bytes) -> impl Iterator<Item = Message> {
    std::iter::from_fn(move || {
        let mut cursor = Cursor::new(&frames[..]);
        let (header, length) = FrameHeader::parse(&mut cursor).ok()??;
        frames.advance(cursor.position() as usize);
        let length = usize::try_from(length).ok().filter(|length| *length <= frames.len())?;
        Some(Message::Frame(Frame::from_payload(header, frames.split_to(length))))
    })
}
