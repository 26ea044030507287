//! Prints an entity's ring position, to compare with that of a client in another language.
//!
//! `./x` relies on this crate having an example: see `build_all` there.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [seed, keyspace_id, entity] = &arguments[..] else {
        return Err("usage: position SEED KEYSPACE_ID ENTITY".into());
    };
    let (seed, keyspace_id) = (seed.parse()?, keyspace_id.parse()?);
    println!("{}", coracle_proto::ring::position(seed, keyspace_id, entity.as_bytes()));
    Ok(())
}
