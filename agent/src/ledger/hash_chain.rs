//! The running hashes of a ledger, which its log and its checkpoints share.

use data_encoding::{BASE64, HEXLOWER};
use serde::{Deserialize, Serialize};

/// The running hash over all payloads up to a position.
pub(super) type ChainHash = [u8; 16];

/// The running hash at each position of the ledger.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct HashChain(pub(super) Vec<ChainHash>);

impl From<HashChain> for String {
    fn from(chain: HashChain) -> Self {
        BASE64.encode(chain.0.as_flattened())
    }
}

impl TryFrom<String> for HashChain {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match BASE64.decode(text.as_bytes()).as_deref().map(<[u8]>::as_chunks) {
            Ok((hashes, [])) => Ok(Self(hashes.to_vec())),
            Ok(_) | Err(_) => Err("it is not a list of hashes"),
        }
    }
}

impl HashChain {
    /// Returns the hash at a position in hex; empty where there is none.
    pub(super) fn at(&self, position: u64) -> String {
        let index = usize::try_from(position).ok().and_then(|position| position.checked_sub(1));
        index
            .and_then(|index| self.0.get(index))
            .map(|hash| HEXLOWER.encode(hash))
            .unwrap_or_default()
    }

    /// Appends the hashes that a longer chain has beyond this one.
    pub(super) fn catch_up(&mut self, longer: &Self) {
        self.0.extend(longer.0.iter().skip(self.0.len()));
    }
}
