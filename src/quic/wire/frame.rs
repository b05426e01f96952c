//! Encoded frames in memory. A frame is encoded once, shared by all peer queues, and charged to the [`Budget`] once.

use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{FrameError, FrameLimits, Header, Kind, LENGTH_BYTES, encode_header, header_size};

/// Payloads up to this size are copied into the block of their frame.
const INLINE_BYTES: usize = 2048;
/// Payloads up to this size are copied for each link; larger ones are shared. quinn scans all unacknowledged chunks for each packet, so a
/// few large chunks are faster.
const COPIED_BYTES: usize = 8 * 1024;
/// Consecutive small frames in a full block are also shared instead of copied if they add up to this size. That saves a tenth of the
/// sender's CPU time per small message, although quinn then has more chunks to scan.
const SHARED_BYTES: usize = BLOCK_BYTES / 2;
/// Small frames share blocks of this size, to save allocations. A block is freed when all its frames are dropped, so a single queued frame
/// can pin a whole block.
const BLOCK_BYTES: usize = 8192;
/// Payloads from [`INLINE_BYTES`] to [`COPIED_BYTES`] share blocks of this size, so that no link has to copy them. A link then carries a tenth
/// more messages of 4 KiB in `just bench server_to_server`.
const MEDIUM_BLOCK_BYTES: usize = 32 * 1024;
/// They do so only while less than this fraction of the budget is in use, because the backlog of a stalled peer would pin mostly unused blocks.
const MEDIUM_PART: usize = 8;
/// The capacity of a block beyond its size, for the header of its last frame.
const HEADER_SLACK: usize = 256;
/// The memory for one entry in a peer queue, excluding the block. Entry timestamps are not counted: a queue stores at most one per
/// millisecond, in 16 bytes.
const QUEUE_ENTRY_BYTES: usize = 24;
/// Each new block is charged in advance for this many queue entries. Charging for each frame separately would take longer than queueing the
/// frame.
const BLOCK_FRAMES: usize = 30;
/// The memory for a block, excluding its bytes and queue entries.
const BLOCK_OVERHEAD: usize = 96;
/// The maximum number of free blocks of each size that are pooled for reuse. Reuse is faster than fresh memory from the system, which is zeroed first.
const SPARE_BLOCKS: usize = 64;

/// The memory budget for all frames of this server. A frame counts once, regardless of how many peers it is queued for.
#[derive(Debug)]
pub(crate) struct Budget {
    /// The memory limit for frames, in bytes.
    pub(crate) limit: usize,
    memory: Arc<Usage>,
    /// The block to which new small frames are appended.
    open: Mutex<Arc<Block>>,
    /// The same for medium frames. It is freed with its last frame.
    open_medium: Mutex<Weak<Block>>,
}

/// The memory usage of all blocks.
#[derive(Debug, Default)]
struct Usage {
    /// The bytes in use.
    used: AtomicUsize,
    /// The highest value of `used` when a block was freed.
    peak: AtomicUsize,
    /// The buffers of free blocks.
    spare: Spare,
    spare_medium: Spare,
}

type Spare = Mutex<Vec<Vec<u8>>>;

impl Usage {
    /// The pool for buffers with this capacity.
    fn pool(&self, capacity: usize) -> Option<&Spare> {
        match capacity.checked_sub(HEADER_SLACK)? {
            BLOCK_BYTES => Some(&self.spare),
            MEDIUM_BLOCK_BYTES => Some(&self.spare_medium),
            _ => None,
        }
    }
}

impl Budget {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        let memory = Arc::default();
        let open = Mutex::new(Block::empty(&memory, BLOCK_BYTES));
        Arc::new(Self { limit, memory, open, open_medium: Mutex::default() })
    }

    /// The bytes currently used by frames, including the open block.
    pub(crate) fn used(&self) -> usize {
        self.memory.used.load(Ordering::Relaxed)
    }

    /// The peak usage in bytes since the last call.
    pub(crate) fn take_peak(&self) -> usize {
        self.memory.peak.swap(0, Ordering::Relaxed).max(self.used())
    }
}

/// The bytes of one or more frames. They are charged to the [`Budget`] until all of these frames are dropped.
#[derive(Debug)]
struct Block {
    /// The length fields, headers and small payloads. Existing bytes never change.
    bytes: Mutex<Content>,
    /// A large payload, in which case the block holds only one frame. Otherwise empty.
    payload: Bytes,
    /// Set if another block shares the payload and is charged for it.
    _owner: Option<Arc<Self>>,
    /// The bytes charged to the budget for this block.
    size: AtomicUsize,
    memory: Arc<Usage>,
}

#[derive(Debug)]
enum Content {
    /// New frames are appended.
    Open(Vec<u8>),
    /// Links can send these bytes without a copy.
    Full(Bytes),
}

impl Deref for Content {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Open(bytes) => bytes,
            Self::Full(bytes) => bytes,
        }
    }
}

/// The buffer of a full block. It returns to the pool when dropped.
struct Buffer {
    bytes: Vec<u8>,
    memory: Arc<Usage>,
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let Some(mut spare) = self.memory.pool(self.bytes.capacity()).map(Mutex::lock) else { return };
        if spare.len() < SPARE_BLOCKS {
            self.bytes.clear();
            spare.push(std::mem::take(&mut self.bytes));
        }
    }
}

impl Block {
    /// A block that is charged for `frames` queue entries. With an `owner`, the payload belongs to that block.
    fn new(
        owner: Option<Arc<Self>>,
        payload: Bytes,
        bytes: Vec<u8>,
        frames: usize,
        memory: &Arc<Usage>,
    ) -> Arc<Self> {
        let own_payload = if owner.is_some() { 0 } else { payload.len() };
        let size = BLOCK_OVERHEAD + frames * QUEUE_ENTRY_BYTES + bytes.capacity() + own_payload;
        let (counted, memory) = (AtomicUsize::new(0), Arc::clone(memory));
        let bytes = Mutex::new(Content::Open(bytes));
        let block = Self { bytes, payload, _owner: owner, size: counted, memory };
        block.count(size);
        Arc::new(block)
    }

    /// A block for several frames.
    fn empty(memory: &Arc<Usage>, block_bytes: usize) -> Arc<Self> {
        let capacity = block_bytes + HEADER_SLACK;
        let spare = memory.pool(capacity).and_then(|pool| pool.lock().pop());
        let bytes = spare.unwrap_or_else(|| Vec::with_capacity(capacity));
        Self::new(None, Bytes::new(), bytes, BLOCK_FRAMES, memory)
    }

    /// Seals a block of several frames.
    fn close(&self) {
        let mut content = self.bytes.lock();
        if let Content::Open(bytes) = &mut *content {
            let (bytes, memory) = (std::mem::take(bytes), Arc::clone(&self.memory));
            *content = Content::Full(Bytes::from_owner(Buffer { bytes, memory }));
        }
    }

    fn count(&self, bytes: usize) {
        self.size.fetch_add(bytes, Ordering::Relaxed);
        self.memory.used.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        let used = self.memory.used.fetch_sub(*self.size.get_mut(), Ordering::Relaxed);
        self.memory.peak.fetch_max(used, Ordering::Relaxed);
    }
}

/// An encoded frame. After [`append`](Self::append), several frames.
#[derive(Debug, Clone)]
pub(crate) struct Frame {
    block: Arc<Block>,
    /// Where the frame ends in the block.
    end: u32,
    /// Where the frame begins in the block. At most [`MEDIUM_BLOCK_BYTES`].
    start: u16,
    kind: Kind,
    /// Whether the frame has a [long header](header_size). If so, the whole frame is stored as the payload of its block.
    pub(crate) is_long: bool,
}

impl Frame {
    /// Encodes a frame. Fails if the frame exceeds `limits`, or names more rooms than any server can decode.
    pub(crate) fn new(
        header: &Header<'_>,
        payload: &Bytes,
        limits: &FrameLimits,
        budget: &Budget,
    ) -> Result<Self, FrameError> {
        let max_bytes = limits.max_frame_bytes;
        if header_size::is_long(header, limits)? {
            return Self::long(header, payload, max_bytes, budget);
        }
        if payload.len() <= INLINE_BYTES {
            return Self::packed(header, payload, max_bytes, &mut budget.open.lock(), BLOCK_BYTES);
        }
        if payload.len() <= COPIED_BYTES && budget.used() + MEDIUM_BLOCK_BYTES <= budget.limit / MEDIUM_PART {
            let mut open = budget.open_medium.lock();
            let mut block =
                open.upgrade().unwrap_or_else(|| Block::empty(&budget.memory, MEDIUM_BLOCK_BYTES));
            let frame = Self::packed(header, payload, max_bytes, &mut block, MEDIUM_BLOCK_BYTES);
            *open = Arc::downgrade(&block);
            return frame;
        }
        let mut bytes = Vec::new();
        encode(header, payload.len(), &[], max_bytes, &mut bytes)?;
        let end = bytes.len() as u32;
        let block = Block::new(None, payload.clone(), bytes, 1, &budget.memory);
        Ok(Self { block, start: 0, end, kind: header.kind(), is_long: false })
    }

    /// Appends a frame with its payload to the open block, or replaces that block if it is full.
    #[inline]
    fn packed(
        header: &Header<'_>,
        payload: &[u8],
        max_bytes: usize,
        open: &mut Arc<Block>,
        block_bytes: usize,
    ) -> Result<Self, FrameError> {
        loop {
            if let Content::Open(bytes) = &mut *open.bytes.lock()
                && bytes.len() + payload.len() <= block_bytes
            {
                let start = bytes.len();
                let capacity = bytes.capacity();
                encode(header, payload.len(), payload, max_bytes, bytes)?;
                if bytes.capacity() > capacity {
                    open.count(bytes.capacity() - capacity);
                }
                // Both casts are lossless: the frame starts at or before `MEDIUM_BLOCK_BYTES`, and a short header is at most 64 KiB.
                return Ok(Self {
                    block: Arc::clone(open),
                    start: start as u16,
                    end: bytes.len() as u32,
                    kind: header.kind(),
                    is_long: false,
                });
            }
            open.close();
            *open = Block::empty(&open.memory, block_bytes);
        }
    }

    fn long(
        header: &Header<'_>,
        payload: &Bytes,
        max_bytes: usize,
        budget: &Budget,
    ) -> Result<Self, FrameError> {
        let mut bytes = Vec::new();
        encode_header(header, payload.len(), &mut bytes)?;
        let got = bytes.len() + payload.len() - LENGTH_BYTES;
        if got > max_bytes {
            return Err(FrameError::TooLarge { got, limit: max_bytes });
        }
        bytes.reserve_exact(payload.len());
        bytes.extend_from_slice(payload);
        bytes.shrink_to_fit();
        let block = Block::new(None, bytes.into(), Vec::new(), 1, &budget.memory);
        Ok(Self { block, start: 0, end: 0, kind: header.kind(), is_long: true })
    }

    /// Returns a copy of this frame, prefixed with a frame that consists only of `header`. A queue treats the two as one frame.
    pub(crate) fn behind(&self, header: &Header<'_>, budget: &Budget) -> Result<Self, FrameError> {
        let mut bytes = Vec::with_capacity(LENGTH_BYTES + 16 + self.in_block());
        encode_header(header, 0, &mut bytes)?;
        bytes.extend_from_slice(&self.block.bytes.lock()[usize::from(self.start)..self.end as usize]);
        let end = bytes.len() as u32;
        let payload = self.block.payload.clone();
        let owner = (!payload.is_empty()).then(|| Arc::clone(&self.block));
        let block = Block::new(owner, payload, bytes, 1, &budget.memory);
        Ok(Self { block, start: 0, end, kind: self.kind, is_long: self.is_long })
    }

    /// The number of bytes on the wire.
    pub(crate) fn len(&self) -> usize {
        self.in_block() + self.block.payload.len()
    }

    /// Charges the budget for entries in this many queues. With many peers, the entries take more memory than a small frame.
    pub(crate) fn queued(&self, entries: usize) {
        // A block holds at most `BLOCK_FRAMES` frames of this size or larger, and has been charged one entry for each.
        let counted = usize::from(self.len() >= BLOCK_BYTES / BLOCK_FRAMES);
        if entries > counted {
            self.block.count((entries - counted) * QUEUE_ENTRY_BYTES);
        }
    }

    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    /// Merges `next` into this frame if it directly follows in the same block, so that both are written together. Returns whether it did.
    pub(crate) fn append(&mut self, next: &Self) -> bool {
        let is_next =
            self.end == u32::from(next.start) && Arc::ptr_eq(&self.block, &next.block) && !self.is_long;
        if is_next {
            self.end = next.end;
        }
        is_next
    }

    /// The number of bytes stored in the block: everything except a large payload.
    fn in_block(&self) -> usize {
        self.end as usize - usize::from(self.start)
    }

    /// An upper bound for the bytes that [`write_to`](Self::write_to) copies.
    pub(crate) fn copied(&self) -> usize {
        let payload = self.block.payload.len();
        let is_shared =
            self.in_block() >= SHARED_BYTES && matches!(*self.block.bytes.lock(), Content::Full(_));
        (if is_shared { 0 } else { self.in_block() }) + if payload <= COPIED_BYTES { payload } else { 0 }
    }

    /// The wire bytes as one contiguous buffer.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let (mut small, mut out) = (Vec::new(), Vec::new());
        self.write_to(&mut small, &mut out);
        match &mut out[..] {
            [] => small.into(),
            [one] => std::mem::take(one),
            _ => out.concat().into(),
        }
    }

    /// Appends the frame to a write batch. At most [`copied`](Self::copied) bytes are copied into `small`. A large payload or a long series
    /// of small frames is added to `out` without copying, after the contents of `small` have been moved there.
    pub(crate) fn write_to(&self, small: &mut Vec<u8>, out: &mut Vec<Bytes>) {
        let mut add = |small: &mut Vec<u8>, chunk: Bytes| {
            if !small.is_empty() {
                // The bytes stay in memory until the peer has acknowledged them.
                small.shrink_to_fit();
                out.push(std::mem::take(small).into());
            }
            out.push(chunk);
        };
        let range = usize::from(self.start)..self.end as usize;
        match &*self.block.bytes.lock() {
            Content::Full(bytes) if range.len() >= SHARED_BYTES => add(small, bytes.slice(range)),
            bytes => small.extend_from_slice(&bytes[range]),
        }
        if self.block.payload.len() <= COPIED_BYTES {
            small.extend_from_slice(&self.block.payload);
        } else {
            add(small, self.block.payload.clone());
        }
    }
}

/// Appends a frame with a payload of `payload_len` bytes, of which only `small` is written. Fails if the frame exceeds `max_bytes`, leaving
/// `bytes` unchanged.
#[inline]
fn encode(
    header: &Header<'_>,
    payload_len: usize,
    small: &[u8],
    max_bytes: usize,
    bytes: &mut Vec<u8>,
) -> Result<(), FrameError> {
    let start = bytes.len();
    encode_header(header, payload_len, bytes)?;
    let got = bytes.len() - start + payload_len - LENGTH_BYTES;
    if got > max_bytes {
        bytes.truncate(start);
        return Err(FrameError::TooLarge { got, limit: max_bytes });
    }
    bytes.extend_from_slice(small);
    Ok(())
}
