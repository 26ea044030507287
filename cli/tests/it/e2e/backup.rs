//! Tests backups and restores with real processes and folders as buckets. Each test takes several
//! steps on one cluster, because starting it takes longer than most steps.

mod records;
mod site;
mod at_rest;
mod buckets;
mod indexes;
mod moments;
mod recovery;
mod restores;
mod standby;
mod uploads;
