// A RocksDB environment that offers each read of a table file to hook.rs first.

#include "rocksdb/env.h"
#include "rocksdb/file_system.h"

using namespace rocksdb;

// As in hook.rs.
enum class Offer : int { kDeclined, kFilled, kDeferred };

extern "C" {
const void* evershard_file_opened(const char* path);
void evershard_file_closed(const void* file);
Offer evershard_offer_read(const void* file, uint64_t offset, size_t length, char* buffer);
}

// As in RocksDB's db/c.cc, which deletes it.
struct rocksdb_env_t {
  Env* rep;
  bool is_default;
};

namespace {

class HookedFile : public FSRandomAccessFileOwnerWrapper {
 public:
  HookedFile(std::unique_ptr<FSRandomAccessFile>&& file, const void* token)
      : FSRandomAccessFileOwnerWrapper(std::move(file)), token_(token) {}

  ~HookedFile() override { evershard_file_closed(token_); }

  IOStatus Read(uint64_t offset, size_t length, const IOOptions& options, Slice* result, char* buffer,
                IODebugContext* debug) const override {
    switch (buffer ? evershard_offer_read(token_, offset, length, buffer) : Offer::kDeclined) {
      case Offer::kFilled:
        *result = Slice(buffer, length);
        return IOStatus::OK();
      case Offer::kDeferred:
        *result = Slice();
        return IOStatus::Busy();
      default:
        return target()->Read(offset, length, options, result, buffer, debug);
    }
  }

  IOStatus MultiRead(FSReadRequest* requests, size_t count, const IOOptions& options,
                     IODebugContext* debug) override {
    for (FSReadRequest* one = requests; one != requests + count; ++one) {
      one->status = Read(one->offset, one->len, options, &one->result, one->scratch, debug);
    }
    return IOStatus::OK();
  }

 private:
  const void* token_;
};

class HookedFileSystem : public FileSystemWrapper {
 public:
  HookedFileSystem() : FileSystemWrapper(FileSystem::Default()) {}

  const char* Name() const override { return "EvershardFileSystem"; }

  IOStatus NewRandomAccessFile(const std::string& path, const FileOptions& options,
                               std::unique_ptr<FSRandomAccessFile>* file, IODebugContext* debug) override {
    IOStatus status = target()->NewRandomAccessFile(path, options, file, debug);
    if (const void* token = status.ok() ? evershard_file_opened(path.c_str()) : nullptr) {
      *file = std::make_unique<HookedFile>(std::move(*file), token);
    }
    return status;
  }
};

}  // namespace

extern "C" rocksdb_env_t* evershard_hooked_env() {
  return new rocksdb_env_t{NewCompositeEnv(std::make_shared<HookedFileSystem>()).release(), false};
}
