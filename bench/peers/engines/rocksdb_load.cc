// Loads RocksDB with the records of `coracle-bench scenario store`, in synced batches, and prints the rate.
// Usage: rocksdb_load DIRECTORY RECORDS

#include <rocksdb/cache.h>
#include <rocksdb/db.h>
#include <rocksdb/filter_policy.h>
#include <rocksdb/table.h>

#include <chrono>
#include <cstdlib>
#include <iostream>

static void check(const rocksdb::Status& status) {
  if (!status.ok()) {
    std::cerr << status.ToString() << '\n';
    std::exit(1);
  }
}

// Like `key` in src/workload.rs.
static void write_key(uint64_t record, std::string& key) {
  uint64_t z = record + 0x9e3779b97f4a7c15;
  z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9;
  z = (z ^ z >> 27) * 0x94d049bb133111eb;
  z ^= z >> 31;
  for (int digit = 0; digit < 16; digit++) key[digit] = "0123456789abcdef"[z >> (60 - 4 * digit) & 15];
}

int main(int count, char** arguments) {
  uint64_t records = count == 3 ? std::strtoull(arguments[2], nullptr, 10) : 0;
  if (records == 0) check(rocksdb::Status::InvalidArgument("usage: rocksdb_load DIRECTORY RECORDS"));

  rocksdb::BlockBasedTableOptions tables;
  tables.block_cache = rocksdb::NewLRUCache(64 << 20);
  tables.cache_index_and_filter_blocks = true;
  tables.filter_policy.reset(rocksdb::NewBloomFilterPolicy(10));
  rocksdb::Options options;
  options.table_factory.reset(rocksdb::NewBlockBasedTableFactory(tables));
  options.create_if_missing = options.error_if_exists = true;
  options.compression = rocksdb::kNoCompression;
  options.write_buffer_size = 32 << 20;
  options.max_write_buffer_number = 2;
  options.max_background_jobs = 3;
  std::unique_ptr<rocksdb::DB> db;
  check(rocksdb::DB::Open(options, arguments[1], &db));

  rocksdb::WriteOptions durable;
  durable.sync = true;
  rocksdb::WriteBatch batch;
  std::string key(16, ' '), value(256, 'v');
  auto began = std::chrono::steady_clock::now();
  for (uint64_t record = 0; record < records; record++) {
    write_key(record, key);
    check(batch.Put(key, value));
    if (batch.Count() == 1024 || record + 1 == records) {
      check(db->Write(durable, &batch));
      batch.Clear();
    }
  }
  std::chrono::duration<double> seconds = std::chrono::steady_clock::now() - began;
  std::cout << uint64_t(records / seconds.count()) << '\n';
}
