//! Encrypts the data directories of a random half of the machines.

use std::path::Path;

use coracle_jepsen_check::rng;
use coracle_storage::encryption::{ENCRYPTION, Encryption, Entropy, StorageKey};
use coracle_storage_env::Fs;

use super::SimCluster;

impl SimCluster {
    /// Leaves new data directories unencrypted, so that a run can search them.
    pub fn keep_plain(&self) {
        self.encrypts.set(false);
    }

    /// Reads the keys of a machine's data directory. All machines have the same storage key, and a
    /// disk that moves between them stays as it was created.
    pub fn encryption(&self, at: usize) -> Result<Encryption, String> {
        let draw = |label: &str| rng::of(self.seed, &format!("encryption {label}")).next_u64();
        let rank = |at: usize| draw(&format!("rank {at}"));
        let half = (self.len() + (draw("rounding") % 2) as usize) / 2;
        let is_chosen = (0..self.len()).filter(|other| rank(*other) < rank(at)).count() < half;
        let (files, dir) = (self.files(at), Path::new("/data"));
        let has_key = is_chosen && self.encrypts.get() || files.exists(&dir.join(ENCRYPTION));
        let key = has_key.then(|| StorageKey::new([7; 32]));
        let boots = self.machines[at].borrow().boots;
        let entropy = Entropy::predictable_for_tests(draw(&format!("salts {at} {boots}")));
        Encryption::read(&files, dir, key.as_slice(), true, entropy)
    }
}
