//! Chunks that another broker has exported. They are decoded only when a query reads them.

use std::io;
use std::sync::Arc;

use crate::block::{ChunkMeta, FrameRef, decode_chunk};
use crate::{Samples, TsdbError};

/// The chunks of a series that were in the blocks of another broker.
pub struct ImportedChunks {
    pub frames: Arc<[u8]>,
    pub chunks: Vec<ChunkMeta>,
}

pub(crate) fn invalid() -> TsdbError {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "the series that another broker has sent are not valid",
    )
    .into()
}

impl ImportedChunks {
    pub fn decode(&self, chunk: &ChunkMeta, out: &mut Samples) -> Result<(), TsdbError> {
        let content = |frame: FrameRef| {
            self.frames
                .get(frame.position.try_into().ok()?..)?
                .get(..frame.length as usize)
        };
        decode_chunk(
            chunk,
            out,
            |frame, decode| content(frame).and_then(decode).ok_or_else(invalid),
            invalid,
        )
    }
}
