//! Plans the damage to a backup's objects, and judges what a command made of it.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_storage_env::fs::faulty::SeededRng;

/// Bytes at each end of an object that count as its header or its end.
const EDGE_BYTES: usize = 32;

/// Objects by their names, which are relative to the backup's URL.
pub(super) type Objects = BTreeMap<String, Bytes>;

/// One damage to a backup.
#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) kind: &'static str,
    /// The new content of each damaged object; `None` deletes it.
    pub(super) edits: Vec<(String, Option<Bytes>)>,
}

/// The data that a successful command delivered.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Data {
    /// Exactly those of the newest base.
    Newest,
    /// Exactly those of the base before it.
    Older,
    /// Anything else.
    Wrong,
    /// None, but the claim that the backup is intact.
    Verified,
}

/// An acceptable result of a command.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Verdict {
    /// It failed and named a damaged object.
    Named,
    /// It succeeded with the right data.
    Right,
}

/// Returns whether an object belongs to the base in `folder`.
fn is_in(folder: &str, name: &str) -> bool {
    name.rsplit_once('/').is_some_and(|(parent, _)| parent == folder)
}

/// Plans each kind of damage for each object. `bases` has the folders of the older and the newest
/// base. A quick plan flips only one place, and only flips objects outside the newest base.
pub(super) fn plan(
    objects: &Objects,
    bases: [&str; 2],
    quick: bool,
    rng: &mut SeededRng,
) -> Vec<Case> {
    let ([older, newest], mut cases) = (bases, Vec::new());
    for (number, (name, bytes)) in objects.iter().enumerate() {
        let alone = |kind, content| Case { kind, edits: vec![(name.clone(), content)] };
        let (len, edge) = (bytes.len(), EDGE_BYTES.min(bytes.len()));
        let places = [
            ("flipped in the header", 0..edge),
            ("flipped in the middle", len / 4..len - len / 4),
            ("flipped at the end", len - edge..len),
        ];
        for (index, (kind, place)) in places.into_iter().enumerate() {
            if !place.is_empty() && (!quick || index == number % 3) {
                let mut flipped = bytes.to_vec();
                flipped[place.start + rng.below(place.len() as u64) as usize] ^= 1 << rng.below(8);
                cases.push(alone(kind, Some(flipped.into())));
            }
        }
        let is_needed = is_in(newest, name);
        if quick && !is_needed {
            continue;
        }
        if len > 0 {
            cases.push(alone("cut", Some(bytes.slice(..rng.below(len as u64) as usize))));
        }
        cases.push(alone("deleted", None));
        let (own, other) = if is_needed { (newest, older) } else { (older, newest) };
        for (kind, folder) in [("swapped", own), ("swapped with another base", other)] {
            let mut partners: Vec<_> =
                objects.iter().filter(|it| is_in(folder, it.0) && it.1 != bytes).collect();
            // An object of the same kind is the hardest to tell apart.
            if partners.iter().any(|it| kind_of(it.0) == kind_of(name)) {
                partners.retain(|it| kind_of(it.0) == kind_of(name));
            }
            if !partners.is_empty() {
                let (partner, content) = partners[rng.below(partners.len() as u64) as usize];
                let mut case = alone(kind, Some(content.clone()));
                case.edits.push((partner.clone(), Some(bytes.clone())));
                cases.push(case);
            }
        }
    }
    cases
}

/// Distinguishes manifests, file lists and all other objects.
fn kind_of(name: &str) -> Option<&'static str> {
    ["manifest.crb", "list.crb"].into_iter().find(|suffix| name.ends_with(*suffix))
}

/// Plans to replace each object by its forgery, and then all of them at once.
pub(super) fn plan_forgeries(kind: &'static str, forged: &Objects) -> Vec<Case> {
    let all: Vec<_> = forged.iter().map(|(name, it)| (name.clone(), Some(it.clone()))).collect();
    let each = all.iter().map(|edit| vec![edit.clone()]);
    each.chain([all.clone()]).map(|edits| Case { kind, edits }).collect()
}

impl Case {
    /// Returns the damaged backup.
    pub(super) fn applied_to(&self, objects: &Objects) -> Objects {
        let mut damaged = objects.clone();
        for (name, content) in &self.edits {
            match content {
                Some(content) => damaged.insert(name.clone(), content.clone()),
                None => damaged.remove(name),
            };
        }
        damaged
    }

    /// Describes the damage.
    pub(super) fn text(&self) -> String {
        let names: Vec<&str> = self.edits.iter().map(|(name, _)| name.as_str()).collect();
        format!("{}: {}", self.kind, names.join(", "))
    }

    /// Judges a command that printed `output`, and delivered `data` unless it failed. `newest` is
    /// the folder of the base that it should have read.
    pub(super) fn judge(
        &self,
        newest: &str,
        data: Option<Data>,
        output: &str,
    ) -> Result<Verdict, &'static str> {
        let names = || self.edits.iter().map(|(name, _)| name.as_str());
        let is_named = names().any(|name| output.contains(name));
        // No reader needs the sign of completion while the manifest is there.
        let sign = coracle_backup::layout::sign_of_completion(newest);
        let is_needed = |name: &str| is_in(newest, name) && name != sign;
        match data {
            None if is_named => Ok(Verdict::Named),
            None => Err("failed without naming the object"),
            Some(Data::Newest) => Ok(Verdict::Right),
            Some(Data::Verified) if !names().any(is_needed) => Ok(Verdict::Right),
            Some(Data::Verified) => Err("called a damaged base intact"),
            Some(Data::Older) => Err("succeeded with the data of an older base"),
            Some(Data::Wrong) => Err("succeeded with wrong data"),
        }
    }
}

#[cfg(test)]
mod tests;
