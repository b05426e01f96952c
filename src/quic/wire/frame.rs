//! Encoded frames in memory. The queues of all peers share them.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{FrameError, FrameLimits, Header, Kind, LENGTH_BYTES, encode_header, header_size};

/// Payloads up to this size are copied into the block of their frame.
const INLINE_BYTES: usize = 2048;
/// Payloads up to this size are copied for each link, and larger ones are not. For each packet, quinn searches all chunks that are not
/// acknowledged yet, so few large chunks are faster.
const COPIED_BYTES: usize = 8 * 1024;
/// At least this many bytes of small frames that follow each other in a full block are not copied for each link either. A sender
/// then needs a tenth less CPU time for a small message, although quinn then has more chunks to search.
const SHARED_BYTES: usize = BLOCK_BYTES / 2;
/// Small frames share blocks of this size, so that few allocations are needed. A block is freed when all its frames are gone. So a single
/// frame in a queue can keep a whole block in memory.
const BLOCK_BYTES: usize = 8192;
/// The capacity of a block. The head of the last frame may end after [`BLOCK_BYTES`].
const BLOCK_CAPACITY: usize = BLOCK_BYTES + 256;
/// The memory for an entry in the queue of a peer, beside the block. The times of entries are not counted: a queue stores at most one for
/// each millisecond, in 16 bytes.
const PLACE_BYTES: usize = 24;
/// Each new block counts the memory for this many queue entries in advance. Counting an entry for each frame would take longer than
/// queueing the frame.
const BLOCK_FRAMES: usize = 30;
/// The memory for a block without its bytes and places.
const BLOCK_OVERHEAD: usize = 96;
/// The most free blocks that are kept for new frames. This is faster than new memory from the system, which is filled with zeros first.
const SPARE_BLOCKS: usize = 64;

/// The memory that all frames of this server take. A frame counts once, however many peers it is for.
#[derive(Debug)]
pub(crate) struct Budget {
    /// The most memory that frames may take, in bytes.
    pub(crate) limit: usize,
    memory: Arc<Usage>,
    /// The block for new small frames.
    open: Mutex<Arc<Block>>,
}

/// The memory of all blocks.
#[derive(Debug, Default)]
struct Usage {
    /// The bytes in use.
    used: AtomicUsize,
    /// The highest value of `used` when a block was freed.
    most: AtomicUsize,
    /// The buffers of free blocks.
    spare: Mutex<Vec<Vec<u8>>>,
}

impl Budget {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        let memory = Arc::default();
        let open = Mutex::new(Block::small(&memory));
        Arc::new(Self { limit, memory, open })
    }

    /// The bytes that frames take now, including the block for new frames.
    pub(crate) fn used(&self) -> usize {
        self.memory.used.load(Ordering::Relaxed)
    }

    /// The most bytes that frames took since the last call.
    pub(crate) fn take_most(&self) -> usize {
        self.memory.most.swap(0, Ordering::Relaxed).max(self.used())
    }
}

/// The bytes of one or more frames. They count for the [`Budget`] until all these frames are gone.
#[derive(Debug)]
struct Block {
    /// The length fields, heads and small payloads. Existing bytes never change.
    bytes: Mutex<Content>,
    /// A large payload. Then the block has only one frame. Otherwise empty.
    payload: Bytes,
    /// Set if another block has the same payload, and counts it for the budget.
    _owner: Option<Arc<Self>>,
    /// The bytes that the block counts for.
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

/// The buffer of a full block. When nobody needs it any longer, new frames can use it.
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
        let mut spare = self.memory.spare.lock();
        if self.bytes.capacity() == BLOCK_CAPACITY && spare.len() < SPARE_BLOCKS {
            self.bytes.clear();
            spare.push(std::mem::take(&mut self.bytes));
        }
    }
}

impl Block {
    /// A block with places for `frames` frames. With an `owner`, the payload is that of another block.
    fn new(
        owner: Option<Arc<Self>>,
        payload: Bytes,
        bytes: Vec<u8>,
        frames: usize,
        memory: &Arc<Usage>,
    ) -> Arc<Self> {
        let own_payload = if owner.is_some() { 0 } else { payload.len() };
        let size = BLOCK_OVERHEAD + frames * PLACE_BYTES + bytes.capacity() + own_payload;
        let (counted, memory) = (AtomicUsize::new(0), Arc::clone(memory));
        let bytes = Mutex::new(Content::Open(bytes));
        let block = Self { bytes, payload, _owner: owner, size: counted, memory };
        block.count(size);
        Arc::new(block)
    }

    /// A block for small frames.
    fn small(memory: &Arc<Usage>) -> Arc<Self> {
        let spare = memory.spare.lock().pop();
        let bytes = spare.unwrap_or_else(|| Vec::with_capacity(BLOCK_CAPACITY));
        Self::new(None, Bytes::new(), bytes, BLOCK_FRAMES, memory)
    }

    /// Ends a block for small frames.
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
        self.memory.most.fetch_max(used, Ordering::Relaxed);
    }
}

/// An encoded frame. After [`append`](Self::append), several frames.
#[derive(Debug, Clone)]
pub(crate) struct Frame {
    block: Arc<Block>,
    /// Where the frame ends in the block.
    end: u32,
    /// Where the frame begins in the block. At most [`BLOCK_BYTES`].
    start: u16,
    kind: Kind,
    /// Whether the frame has a [long head](long). Then the whole frame is the payload of its block.
    pub(crate) is_long: bool,
}

impl Frame {
    /// Encodes a frame. Fails if the frame is over `limits`, or names more rooms than any server can read.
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
        if payload.len() > INLINE_BYTES {
            let mut bytes = Vec::new();
            encode(header, payload.len(), &[], max_bytes, &mut bytes)?;
            let end = bytes.len() as u32;
            let block = Block::new(None, payload.clone(), bytes, 1, &budget.memory);
            return Ok(Self { block, start: 0, end, kind: header.kind(), is_long: false });
        }
        let mut open = budget.open.lock();
        loop {
            if let Content::Open(bytes) = &mut *open.bytes.lock()
                && bytes.len() + payload.len() <= BLOCK_BYTES
            {
                let (start, capacity) = (bytes.len(), bytes.capacity());
                encode(header, payload.len(), payload, max_bytes, bytes)?;
                if bytes.capacity() > capacity {
                    open.count(bytes.capacity() - capacity);
                }
                // Both fit: the frame begins at `BLOCK_BYTES` or before, and a short head has at most 64 KiB.
                let (start, end) = (start as u16, bytes.len() as u32);
                return Ok(Self {
                    block: Arc::clone(&open),
                    start,
                    end,
                    kind: header.kind(),
                    is_long: false,
                });
            }
            open.close();
            *open = Block::small(&budget.memory);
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

    /// Makes a copy of this frame with another frame before it, which has no payload. In a queue, they count as one frame.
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

    /// Counts the memory for entries in this many queues. With many peers, the entries take more memory than a small frame.
    pub(crate) fn queued(&self, places: usize) {
        // A block has at most `BLOCK_FRAMES` frames of this size or larger, and has counted an entry for each.
        let counted = usize::from(self.len() >= BLOCK_BYTES / BLOCK_FRAMES);
        if places > counted {
            self.block.count((places - counted) * PLACE_BYTES);
        }
    }

    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    /// Adds the next frame to this one, if it follows in the same block. Then both are written together. Returns whether this was possible.
    pub(crate) fn append(&mut self, next: &Self) -> bool {
        let is_next =
            self.end == u32::from(next.start) && Arc::ptr_eq(&self.block, &next.block) && !self.is_long;
        if is_next {
            self.end = next.end;
        }
        is_next
    }

    /// The number of bytes in the block, which is all but a large payload.
    fn in_block(&self) -> usize {
        self.end as usize - usize::from(self.start)
    }

    /// The most bytes that [`write_to`](Self::write_to) copies.
    pub(crate) fn copied(&self) -> usize {
        let payload = self.block.payload.len();
        let is_shared =
            self.in_block() >= SHARED_BYTES && matches!(*self.block.bytes.lock(), Content::Full(_));
        (if is_shared { 0 } else { self.in_block() }) + if payload <= COPIED_BYTES { payload } else { 0 }
    }

    /// The bytes on the wire, in one piece.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let (mut small, mut out) = (Vec::new(), Vec::new());
        self.write_to(&mut small, &mut out);
        match &mut out[..] {
            [] => small.into(),
            [one] => std::mem::take(one),
            _ => out.concat().into(),
        }
    }

    /// Appends the frame to the next write. At most [`copied`](Self::copied) bytes go into `small`. A large payload and many small frames
    /// are not copied. Before they are added to `out`, the bytes in `small` are moved there.
    pub(crate) fn write_to(&self, small: &mut Vec<u8>, out: &mut Vec<Bytes>) {
        let mut add = |small: &mut Vec<u8>, chunk: Bytes| {
            if !small.is_empty() {
                // The bytes stay in memory until the peer has acknowledged them.
                small.shrink_to_fit();
                out.push(std::mem::take(small).into());
            }
            out.push(chunk);
        };
        let place = usize::from(self.start)..self.end as usize;
        match &*self.block.bytes.lock() {
            Content::Full(bytes) if place.len() >= SHARED_BYTES => add(small, bytes.slice(place)),
            bytes => small.extend_from_slice(&bytes[place]),
        }
        if self.block.payload.len() <= COPIED_BYTES {
            small.extend_from_slice(&self.block.payload);
        } else {
            add(small, self.block.payload.clone());
        }
    }
}

/// Appends a frame whose payload has `payload_len` bytes. Of these, only `small` is added. Fails if the frame is over `max_bytes`. Then
/// `bytes` is unchanged.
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
