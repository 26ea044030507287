// Computes XXH3-64, which places entities on the ring. The standard library lacks it.

package coracle

import (
	"encoding/binary"
	"encoding/hex"
	"math/bits"
)

const (
	prime32a, prime32b, prime32c = 0x9e3779b1, 0x85ebca77, 0xc2b2ae3d
	prime64a, prime64b, prime64c = 0x9e3779b185ebca87, 0xc2b2ae3d27d4eb4f, 0x165667b19e3779f9
	prime64d, prime64e           = 0x85ebca77c2b2ae63, 0x27d4eb2f165667c5
)

var xxh3Secret, _ = hex.DecodeString("" +
	"b8fe6c3923a44bbe7c01812cf721ad1cded46de9839097db7240a4a4b7b3671f" +
	"cb79e64eccc0e578825ad07dccff7221b8084674f743248ee03590e6813a264c" +
	"3c2852bb91c300cb88d0658b1b532ea371644897a20df94e3819ef46a9deacd8" +
	"a8fa763fe39c343ff9dcbbc7c70b4f1d8a51e04bcdb45931c89f7ec9d9787364" +
	"eac5ac8334d3ebc3c581a0fffa1363eb170ddd51b7f0da49d316552629d4689e" +
	"2b16be587d47a1fc8ff8b8d17ad031ce45cb3a8f95160428afd7fbcabb4b407e")

// position hashes a keyspace's id and an entity, so the input has at least four bytes.
func position(seed uint64, keyspace uint32, entity []byte) uint64 {
	var buffer [64]byte
	in, key := append(binary.BigEndian.AppendUint32(buffer[:0], keyspace), entity...), xxh3Secret
	n := len(in)
	mix := func(i, k int) uint64 {
		return fold(word(in, i)^(word(key, k)+seed), word(in, i+8)^(word(key, k+8)-seed))
	}
	h := uint64(n) * prime64a
	switch {
	case n <= 8:
		seed ^= uint64(bits.ReverseBytes32(uint32(seed))) << 32
		h = uint64(binary.LittleEndian.Uint32(in))<<32 + uint64(binary.LittleEndian.Uint32(in[n-4:]))
		h ^= (word(key, 8) ^ word(key, 16)) - seed
		h = (h ^ bits.RotateLeft64(h, 49) ^ bits.RotateLeft64(h, 24)) * 0x9fb21c651e98df25
		h = (h ^ (h>>35 + uint64(n))) * 0x9fb21c651e98df25
		return h ^ h>>28
	case n <= 16:
		low := word(in, 0) ^ ((word(key, 24) ^ word(key, 32)) + seed)
		high := word(in, n-8) ^ ((word(key, 40) ^ word(key, 48)) - seed)
		h = uint64(n) + bits.ReverseBytes64(low) + high + fold(low, high)
	case n <= 128:
		for i := range (n + 31) / 32 {
			h += mix(16*i, 32*i) + mix(n-16*(i+1), 32*i+16)
		}
	case n <= 240:
		for i := range 8 {
			h += mix(16*i, 16*i)
		}
		h = avalanche(h) + mix(n-16, 119)
		for i := 8; i < n/16; i++ {
			h += mix(16*i, 16*(i-8)+3)
		}
	default:
		h += hashLong(in, seed)
	}
	return avalanche(h)
}

func hashLong(in []byte, seed uint64) (h uint64) {
	key := make([]byte, 0, 192)
	for i := 0; i < 192; i += 16 {
		key = binary.LittleEndian.AppendUint64(key, word(xxh3Secret, i)+seed)
		key = binary.LittleEndian.AppendUint64(key, word(xxh3Secret, i+8)-seed)
	}
	sums := [8]uint64{prime32c, prime64a, prime64b, prime64c, prime64d, prime32b, prime64e, prime32a}
	add := func(at, k int) {
		for i := range sums {
			data := word(in, at+8*i)
			keyed := data ^ word(key, k+8*i)
			sums[i^1] += data
			sums[i] += (keyed & 0xffffffff) * (keyed >> 32)
		}
	}
	for stripe := range (len(in) - 1) / 64 {
		add(64*stripe, 8*(stripe%16))
		if stripe%16 == 15 {
			for i, sum := range sums {
				sums[i] = (sum ^ sum>>47 ^ word(key, 128+8*i)) * prime32a
			}
		}
	}
	add(len(in)-64, 121)
	for i := 0; i < 8; i += 2 {
		h += fold(sums[i]^word(key, 11+8*i), sums[i+1]^word(key, 19+8*i))
	}
	return h
}

func word(bytes []byte, at int) uint64 { return binary.LittleEndian.Uint64(bytes[at:]) }

func fold(a, b uint64) uint64 {
	high, low := bits.Mul64(a, b)
	return high ^ low
}

func avalanche(h uint64) uint64 {
	h = (h ^ h>>37) * 0x165667919e3779f9
	return h ^ h>>32
}
