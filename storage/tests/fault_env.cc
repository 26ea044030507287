// Exposes RocksDB's fault-injecting file system to Rust tests. It simulates a power loss at any
// write, sync or rename, which drops all unsynced data. `build.rs` compiles it; only tests
// use it.

#include <atomic>
#include <memory>
#include <string>

#include "rocksdb/c.h"
#include "rocksdb/env.h"
#include "rocksdb/file_system.h"
#include "rocksdb/system_clock.h"
#include "env/composite_env_wrapper.h"
#include "util/random.h"
#include "utilities/fault_injection_fs.h"

using namespace rocksdb;

// Copied from RocksDB's C interface (db/c.cc, of the version that Cargo.lock pins).
struct rocksdb_env_t {
  Env* rep;
  bool is_default;
};

namespace {

// Counts mutating operations and cuts the power at a given count. All later operations fail.
class Countdown : public FileSystemWrapper {
 public:
  explicit Countdown(const std::shared_ptr<FileSystem>& target) : FileSystemWrapper(target) {}

  const char* Name() const override { return "Countdown"; }

  IOStatus Step() {
    uint64_t at = done.fetch_add(1) + 1;
    if (at >= cut_at.load()) {
      return IOStatus::IOError("the power is cut");
    }
    return IOStatus::OK();
  }

  IOStatus NewWritableFile(const std::string& name, const FileOptions& options,
                           std::unique_ptr<FSWritableFile>* file, IODebugContext* dbg) override;

  IOStatus NewDirectory(const std::string& name, const IOOptions& options,
                        std::unique_ptr<FSDirectory>* dir, IODebugContext* dbg) override;

  IOStatus RenameFile(const std::string& from, const std::string& to, const IOOptions& options,
                      IODebugContext* dbg) override {
    IOStatus step = Step();
    return step.ok() ? target()->RenameFile(from, to, options, dbg) : step;
  }

  IOStatus DeleteFile(const std::string& name, const IOOptions& options,
                      IODebugContext* dbg) override {
    IOStatus step = Step();
    return step.ok() ? target()->DeleteFile(name, options, dbg) : step;
  }

  std::atomic<uint64_t> done{0};
  std::atomic<uint64_t> cut_at{UINT64_MAX};
};

class CountedFile : public FSWritableFileOwnerWrapper {
 public:
  CountedFile(std::unique_ptr<FSWritableFile>&& file, Countdown* countdown)
      : FSWritableFileOwnerWrapper(std::move(file)), countdown_(countdown) {}

  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* dbg) override {
    IOStatus step = countdown_->Step();
    return step.ok() ? target()->Append(data, options, dbg) : step;
  }

  IOStatus Append(const Slice& data, const IOOptions& options,
                  const DataVerificationInfo& info, IODebugContext* dbg) override {
    IOStatus step = countdown_->Step();
    return step.ok() ? target()->Append(data, options, info, dbg) : step;
  }

  IOStatus Sync(const IOOptions& options, IODebugContext* dbg) override {
    IOStatus step = countdown_->Step();
    return step.ok() ? target()->Sync(options, dbg) : step;
  }

  IOStatus Fsync(const IOOptions& options, IODebugContext* dbg) override {
    IOStatus step = countdown_->Step();
    return step.ok() ? target()->Fsync(options, dbg) : step;
  }

 private:
  Countdown* countdown_;
};

class CountedDirectory : public FSDirectoryWrapper {
 public:
  CountedDirectory(std::unique_ptr<FSDirectory>&& dir, Countdown* countdown)
      : FSDirectoryWrapper(std::move(dir)), countdown_(countdown) {}

  IOStatus Fsync(const IOOptions& options, IODebugContext* dbg) override {
    IOStatus step = countdown_->Step();
    return step.ok() ? FSDirectoryWrapper::Fsync(options, dbg) : step;
  }

  IOStatus FsyncWithDirOptions(const IOOptions& options, IODebugContext* dbg,
                               const DirFsyncOptions& dir_options) override {
    IOStatus step = countdown_->Step();
    return step.ok() ? FSDirectoryWrapper::FsyncWithDirOptions(options, dbg, dir_options) : step;
  }

 private:
  Countdown* countdown_;
};

// Reports a file's size with its unsynced bytes, as a real file does. The fault-injecting file
// system omits them, but encryption takes the size for the offset of the next write.
class SizedFile : public FSWritableFileOwnerWrapper {
 public:
  using FSWritableFileOwnerWrapper::FSWritableFileOwnerWrapper;

  IOStatus Append(const Slice& data, const IOOptions& options, IODebugContext* dbg) override {
    IOStatus appended = target()->Append(data, options, dbg);
    if (appended.ok()) size_ += data.size();
    return appended;
  }

  uint64_t GetFileSize(const IOOptions&, IODebugContext*) override { return size_; }

 private:
  uint64_t size_ = 0;
};

class SizedFiles : public FileSystemWrapper {
 public:
  using FileSystemWrapper::FileSystemWrapper;

  const char* Name() const override { return "SizedFiles"; }

  IOStatus NewWritableFile(const std::string& name, const FileOptions& options,
                           std::unique_ptr<FSWritableFile>* file, IODebugContext* dbg) override {
    IOStatus made = target()->NewWritableFile(name, options, file, dbg);
    if (made.ok()) file->reset(new SizedFile(std::move(*file)));
    return made;
  }
};

// RocksDB sleeps for a second after a failed flush.
class ImpatientClock : public SystemClockWrapper {
 public:
  ImpatientClock() : SystemClockWrapper(SystemClock::Default()) {}

  const char* Name() const override { return "ImpatientClock"; }

  void SleepForMicroseconds(int) override { target_->SleepForMicroseconds(100); }
};

IOStatus Countdown::NewWritableFile(const std::string& name, const FileOptions& options,
                                    std::unique_ptr<FSWritableFile>* file, IODebugContext* dbg) {
  IOStatus step = Step();
  if (!step.ok()) return step;
  IOStatus made = target()->NewWritableFile(name, options, file, dbg);
  if (made.ok()) file->reset(new CountedFile(std::move(*file), this));
  return made;
}

IOStatus Countdown::NewDirectory(const std::string& name, const IOOptions& options,
                                 std::unique_ptr<FSDirectory>* dir, IODebugContext* dbg) {
  IOStatus made = target()->NewDirectory(name, options, dir, dbg);
  if (made.ok()) dir->reset(new CountedDirectory(std::move(*dir), this));
  return made;
}

}  // namespace

struct coracle_power {
  std::shared_ptr<Countdown> countdown;
  std::shared_ptr<FaultInjectionTestFS> faults;
  std::unique_ptr<Env> base;
};

extern "C" {

coracle_power* coracle_power_new() {
  auto* power = new coracle_power;
  power->countdown = std::make_shared<Countdown>(FileSystem::Default());
  power->faults = std::make_shared<FaultInjectionTestFS>(power->countdown);
  // Keep unsynced data in memory; in the files it would survive the power loss.
  power->faults->SetInjectUnsyncedDataLoss(true);
  power->base = std::make_unique<CompositeEnvWrapper>(
      Env::Default(), std::make_shared<SizedFiles>(power->faults),
      std::make_shared<ImpatientClock>());
  return power;
}

void coracle_power_free(coracle_power* power) { delete power; }

// Returns an environment on these files. The caller must free it before the power handle.
rocksdb_env_t* coracle_power_env(coracle_power* power) {
  auto clock = std::make_shared<ImpatientClock>();
  return new rocksdb_env_t{new CompositeEnvWrapper(Env::Default(), power->faults, clock), false};
}

// Returns an environment to put encryption on. The power handle owns it.
Env* coracle_power_base(coracle_power* power) { return power->base.get(); }

// Operations so far.
uint64_t coracle_power_done(coracle_power* power) { return power->countdown->done.load(); }

// The operation with this number, and all after it, fail.
void coracle_power_cut_at(coracle_power* power, uint64_t operation) {
  power->countdown->cut_at.store(operation);
}

// Drops all unsynced data (seed 0) or a random tail of each file, then restores power. Every store
// must be closed first. Returns false on failure.
bool coracle_power_lose(coracle_power* power, uint32_t seed) {
  power->faults->SetFilesystemActive(false);
  power->countdown->cut_at.store(UINT64_MAX);
  IOStatus lost;
  if (seed == 0) {
    lost = power->faults->DropUnsyncedFileData();
  } else {
    Random random(seed);
    lost = power->faults->DropRandomUnsyncedFileData(&random);
  }
  power->faults->SetFilesystemActive(true);
  IOStatus deleted = power->faults->DeleteFilesCreatedAfterLastDirSync(IOOptions(), nullptr);
  power->faults->ResetState();
  return lost.ok() && deleted.ok();
}
}
