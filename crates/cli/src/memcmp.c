// `memcmp` and `bcmp` for the statically linked binary. See memcmp.rs.

#include <stddef.h>
#include <stdint.h>

typedef const unsigned char *Bytes;

// Compiles to one unaligned load and a byte swap. Big-endian words are ordered as their bytes are.
static inline uint32_t load_32(Bytes bytes) {
    return (uint32_t)bytes[0] << 24 | (uint32_t)bytes[1] << 16 | (uint32_t)bytes[2] << 8 | bytes[3];
}

static inline uint64_t load_64(Bytes bytes) {
    return (uint64_t)load_32(bytes) << 32 | load_32(bytes + 4);
}

// Packs one to seven bytes into a word without a loop, by reading some of them twice.
static inline uint64_t load_short(Bytes bytes, size_t length) {
    if (length >= 4) {
        return (uint64_t)load_32(bytes) << 32 | load_32(bytes + length - 4);
    }
    return (uint64_t)bytes[0] << 16 | (uint64_t)bytes[length / 2] << 8 | bytes[length - 1];
}

static inline int compare_words(uint64_t left, uint64_t right) {
    return (left > right) - (left < right);
}

int streamkeeper_memcmp(const void *left_start, const void *right_start, size_t length) {
    Bytes left = left_start;
    Bytes right = right_start;
    if (length == 0) {
        return 0;
    }
    if (length < 8) {
        return compare_words(load_short(left, length), load_short(right, length));
    }

    // Find the first word that differs. The last word may overlap the one before it.
    size_t last = length - 8;
    size_t offset = 0;
    while (offset < last && load_64(left + offset) == load_64(right + offset)) {
        offset += 8;
    }
    offset = offset < last ? offset : last;
    return compare_words(load_64(left + offset), load_64(right + offset));
}

#ifdef REPLACE_LIBC
int memcmp(const void *, const void *, size_t) __attribute__((alias("streamkeeper_memcmp")));
int bcmp(const void *, const void *, size_t) __attribute__((alias("streamkeeper_memcmp")));
#endif
