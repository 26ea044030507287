//! Has RocksDB read and write its files in the format of [`crate::encryption`].
//!
//! But for one system call in `read_speed`, this file and `encrypted_env.cc` are all of a node's own
//! `unsafe` and C++. RocksDB takes a cipher only as a C++ class, which forwards to the functions
//! here. It owns two kinds of boxes, and returns each once to be freed: the data key with the env,
//! and a file's key with the open file. The verification of a single table needs C++ too.
#![allow(unsafe_code, reason = "RocksDB's C interface has no encryption")]

use std::ffi::{CStr, CString, c_char, c_void};
use std::path::Path;
use std::sync::Arc;
use std::{io, ptr, slice};

use rocksdb::{Env, LogLevel, Options};

use crate::encryption::{DataKey, FileKey, SALT_BYTES};
use crate::error::Error;

/// A RocksDB env that encrypts every file.
#[derive(Clone)]
pub struct EncryptedEnv(pub(super) Env, Arc<DataKey>, RawEnv);

/// The `rocksdb_env_t` of an [`Env`], which is valid while a clone of that exists.
#[derive(Clone, Copy)]
struct RawEnv(*const c_void);

// SAFETY: it is the pointer of an `Env`, which threads may share.
unsafe impl Send for RawEnv {}
// SAFETY: as above.
unsafe impl Sync for RawEnv {}

impl EncryptedEnv {
    /// Encrypts the operating system's files.
    pub(super) fn new(key: Arc<DataKey>) -> EncryptedEnv {
        // SAFETY: null is allowed.
        unsafe { EncryptedEnv::above(ptr::null_mut(), key) }
    }

    /// Encrypts the files of another env, such as a crash test's.
    ///
    /// # Safety
    /// `base` is null for the default env, or a C++ `rocksdb::Env` that outlives all stores.
    pub unsafe fn above(base: *mut c_void, key: Arc<DataKey>) -> EncryptedEnv {
        let boxed = Box::into_raw(Box::new(key.clone())).cast();
        let callbacks = ptr::from_ref(&CALLBACKS).cast();
        // SAFETY: the callbacks are static and take this type of key. Nothing else owns the new env.
        let (env, raw) = unsafe {
            let raw = coracle_encrypted_env(base, callbacks, boxed);
            (Env::from_raw(raw.cast()), RawEnv(raw))
        };
        EncryptedEnv(env, key, raw)
    }

    pub(super) fn key(&self) -> &DataKey {
        &self.1
    }

    /// Makes a database use this env.
    pub(super) fn configure(&self, options: &mut Options) {
        options.set_env(&self.0);
        // The file LOG would bypass the cipher, and can show keys. Errors reach our listener.
        options.set_callback_logger(LogLevel::Fatal, |_, _| {});
    }
}

/// Checks the checksums of all blocks of one table, without any cache of a store.
pub(super) fn verify_table(path: &Path, env: Option<&EncryptedEnv>) -> Result<(), Error> {
    let name = CString::new(path.as_os_str().as_encoded_bytes());
    let name = name.map_err(|_| Error::invalid("a path contains a zero byte"))?;
    let (env, mut why) = (env.map_or(ptr::null(), |env| env.2.0), [0_u8; 512]);
    // SAFETY: the env is borrowed, the name ends with a zero, and the length is the buffer's.
    if unsafe { coracle_verify_table(env, name.as_ptr(), why.as_mut_ptr().cast(), why.len()) } {
        return Ok(());
    }
    let why = CStr::from_bytes_until_nul(&why).unwrap_or_default().to_string_lossy().into_owned();
    Err(match why.starts_with("Corruption") {
        true => Error::corruption(path, 0, why),
        false => Error::io(path, io::Error::other(why)),
    })
}

unsafe extern "C" {
    fn coracle_verify_table(
        env: *const c_void,
        path: *const c_char,
        why: *mut c_char,
        why_len: usize,
    ) -> bool;

    fn coracle_encrypted_env(
        base: *mut c_void,
        rust: *const c_void,
        key: *mut c_void,
    ) -> *mut c_void;
}

/// Must match `coracle_callbacks` in `encrypted_env.cc`. References and boxes pass as pointers.
#[repr(C)]
struct Callbacks {
    salt_bytes: usize,
    new_salt: unsafe extern "C" fn(&Arc<DataKey>, *mut [u8; SALT_BYTES]),
    new_stream: unsafe extern "C" fn(&Arc<DataKey>, *const u8, usize) -> Box<FileKey>,
    apply: unsafe extern "C" fn(&FileKey, u64, *mut u8, usize),
    free_stream: unsafe extern "C" fn(*mut FileKey),
    free_key: unsafe extern "C" fn(*mut Arc<DataKey>),
}

static CALLBACKS: Callbacks = Callbacks {
    salt_bytes: SALT_BYTES,
    new_salt,
    new_stream,
    apply,
    free_stream: free,
    free_key: free,
};

unsafe extern "C" fn new_salt(key: &Arc<DataKey>, salt: *mut [u8; SALT_BYTES]) {
    // SAFETY: the caller has checked the length of its buffer.
    unsafe { salt.write(key.new_salt()) }
}

unsafe extern "C" fn new_stream(key: &Arc<DataKey>, salt: *const u8, len: usize) -> Box<FileKey> {
    // SAFETY: the caller passes `len` initialized bytes, and never null.
    Box::new(key.file_key(unsafe { slice::from_raw_parts(salt, len) }))
}

unsafe extern "C" fn apply(key: &FileKey, offset: u64, data: *mut u8, len: usize) {
    // SAFETY: these bytes are the buffer of one read or write. The env refuses mapped files.
    key.apply(offset, unsafe { slice::from_raw_parts_mut(data, len) });
}

/// The bounds check that RocksDB's threads may share both kinds of keys.
unsafe extern "C" fn free<T: Send + Sync>(boxed: *mut T) {
    // SAFETY: a `unique_ptr` has owned the box, and returns it once.
    drop(unsafe { Box::from_raw(boxed) });
}
