// Connects RocksDB's encrypted env, which its C interface lacks, to the cipher in encrypted_env.rs.
// It holds no cryptography, and uses only public headers. `build.rs` compiles it. That interface
// also lacks the verification of a single table.

#include <cstdint>
#include <cstdio>
#include <memory>
#include <string>

#include "rocksdb/convenience.h"
#include "rocksdb/env.h"
#include "rocksdb/env_encryption.h"
#include "rocksdb/filter_policy.h"
#include "rocksdb/table.h"

using namespace rocksdb;

// Copied from RocksDB's C interface (db/c.cc, of the version that Cargo.lock pins).
struct rocksdb_env_t {
  Env* rep;
  bool is_default;
};

// Must match `Callbacks` in encrypted_env.rs.
struct coracle_callbacks {
  size_t salt_bytes;
  void (*new_salt)(const void* key, char* salt);
  void* (*new_stream)(const void* key, const char* salt, size_t len);
  void (*apply)(const void* stream, uint64_t offset, char* data, size_t len);
  void (*free_stream)(void* stream);
  void (*free_key)(void* key);
};

namespace {

// The salt that this thread has just drawn, until the next stream takes it. For a new file, RocksDB
// calls CreateNewPrefix and then CreateCipherStream on one thread.
thread_local std::string fresh_salt;

// The cipher of one open file. Offsets include the salt. Many threads may decrypt at once.
class Stream final : public BlockAccessCipherStream {
 public:
  Stream(const coracle_callbacks& rust, void* stream, bool is_new)
      : rust_(rust), stream_(stream, rust.free_stream), end_(rust.salt_bytes), is_new_(is_new) {}

  // Allows only writing a new file from its start to its end. Appending to a reopened file could
  // repeat the offsets of a tail that a power cut has removed.
  Status Encrypt(uint64_t offset, char* data, size_t len) override {
    if (!is_new_ || offset != end_) return Status::IOError("no offset is encrypted twice");
    end_ += len;
    return Decrypt(offset, data, len);
  }

  Status Decrypt(uint64_t offset, char* data, size_t len) override {
    if (len > 0) rust_.apply(stream_.get(), offset, data, len);
    return Status::OK();
  }

  // Only the base class's Encrypt and Decrypt call these.
  size_t BlockSize() override { return 16; }
  void AllocateScratch(std::string&) override {}
  Status EncryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }
  Status DecryptBlock(uint64_t, char*, char*) override { return Status::NotSupported(); }

 private:
  const coracle_callbacks& rust_;
  std::unique_ptr<void, void (*)(void*)> stream_;
  uint64_t end_;
  const bool is_new_;
};

class Provider final : public EncryptionProvider {
 public:
  Provider(const coracle_callbacks& rust, void* key) : rust_(rust), key_(key, rust.free_key) {}

  const char* Name() const override { return "Coracle"; }

  size_t GetPrefixLength() const override { return rust_.salt_bytes; }

  Status CreateNewPrefix(const std::string&, char* prefix, size_t len) const override {
    if (len != rust_.salt_bytes) return Status::InvalidArgument("wrong length of a salt");
    rust_.new_salt(key_.get(), prefix);
    fresh_salt.assign(prefix, len);
    return Status::OK();
  }

  // Accepts a torn prefix, because RocksDB always creates a WAL, and never syncs it.
  Status CreateCipherStream(const std::string&, const EnvOptions&, Slice& prefix,
                            std::unique_ptr<BlockAccessCipherStream>* result) override {
    const char* salt = prefix.empty() ? "" : prefix.data();
    const bool is_new = !prefix.empty() && prefix == Slice(fresh_salt);
    fresh_salt.clear();
    result->reset(new Stream(rust_, rust_.new_stream(key_.get(), salt, prefix.size()), is_new));
    return Status::OK();
  }

  Status AddCipher(const std::string&, const char*, size_t, bool) override {
    return Status::NotSupported();
  }

 private:
  const coracle_callbacks& rust_;
  std::unique_ptr<void, void (*)(void*)> key_;
};

}  // namespace

// Returns an env that owns `key`. `rust` and `base` must outlive it; a null `base` is the default.
extern "C" rocksdb_env_t* coracle_encrypted_env(Env* base, const coracle_callbacks* rust,
                                                void* key) noexcept {
  std::shared_ptr<EncryptionProvider> provider(new Provider(*rust, key));
  return new rocksdb_env_t{NewEncryptedEnv(base ? base : Env::Default(), provider), false};
}

// Returns whether all blocks of a table are intact. Otherwise `why` gets a message. A null `env` is
// the default.
extern "C" bool coracle_verify_table(const rocksdb_env_t* env, const char* path, char* why,
                                     size_t why_len) noexcept {
  // RocksDB reads the partitions of a filter only if it has a policy for them, and has to pin them.
  BlockBasedTableOptions table;
  table.filter_policy.reset(NewBloomFilterPolicy(10));
  table.metadata_cache_options.partition_pinning = PinningTier::kAll;
  Options options;
  options.table_factory.reset(NewBlockBasedTableFactory(table));
  if (env) options.env = env->rep;
  Status status = VerifySstFileChecksum(options, EnvOptions(), path);
  if (!status.ok()) snprintf(why, why_len, "%s", status.ToString().c_str());
  return status.ok();
}
