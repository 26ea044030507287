//! Lists the end-to-end tests of security. They share `cluster`, which runs nodes with credentials,
//! and `wire`, a gRPC client that talks to exactly one node.

mod wire;
mod cluster;
mod audit;
mod grants;
mod jwt;
mod limits;
mod methods;
mod other_clients;
mod ports;
mod quick_start;
mod revocation;
mod watches;
