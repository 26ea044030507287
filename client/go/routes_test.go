package coracle

import (
	"bytes"
	"testing"

	v1 "coracle/v1"
)

// The vectors are those of proto/README.md, which is not part of the module.
func TestPositionsMatchThePublishedVectors(t *testing.T) {
	for _, row := range []struct {
		seed     uint64
		keyspace uint32
		entity   string
		times    int
		want     uint64
	}{
		{0, 1, "", 1, 0x0da1a8141638550f},
		{0, 1, "hello", 1, 0x5efc2451a5cc1a38},
		{1, 1, "hello", 1, 0x7d8074ff2053839f},
		{0, 2, "hello", 1, 0x81fcabbac9d532ba},
		{12626974, 1, "user:42/", 1, 0xaf5ae16871f736b7},
		{18446744073709551615, 4294967295, "\x00\xff", 1, 0xfa4046ec1a166046},
		{12626974, 1, "\x00\x01\x02\x03\x04\x05\x06\x07\x08\x09\x0a\x0b", 1, 0xd0e43463881e5621},
		{12626974, 1, "a", 124, 0x94dc4b7be03e1b8e},
		{12626974, 1, "b", 125, 0x92b5189d6af001cf},
		{12626974, 1, "c", 236, 0x159a027dc273ff32},
		{12626974, 1, "d", 237, 0x30bcd8e8c121a7a5},
		{12626974, 7, "e", 1024, 0xb4174ba8c7d07fe0},
		{12626974, 7, "f", 4096, 0xe750d1bdee61c46f},
	} {
		entity := bytes.Repeat([]byte(row.entity), row.times)
		if got := position(row.seed, row.keyspace, entity); got != row.want {
			t.Errorf("%q %d times: got %016x, want %016x", row.entity, row.times, got, row.want)
		}
	}
}

func TestOnlyAnEntityOrARingOfOneShardIsOnOneShard(t *testing.T) {
	rule := &v1.EntityRule{Kind: &v1.EntityRule_Delimiter{Delimiter: '/'}}
	for _, shards := range [][]*v1.Shard{{{}, {}}, {{}, {}, {}}} { // The first is the meta group.
		keyspaces := []*v1.Keyspace{{Name: "rows", EntityRule: rule}}
		r := &routes{ShardMap: &v1.ShardMap{Shards: shards, Keyspaces: keyspaces}}
		r.index()
		for keys, isEntity := range map[Range]bool{
			{Prefix: "a/"}:               true,
			{Prefix: "a/", Start: "a/5"}: true,
			{Start: "a/1", End: "a/5"}:   true,
			{Start: "a/", End: "a0"}:     true,
			{Start: "a/", End: "b/"}:     false,
			{Start: "a/"}:                false,
			{Prefix: "a"}:                false,
			{}:                           false,
		} {
			if got := r.isOnOneShard("rows", keys); got != (isEntity || len(shards) == 2) {
				t.Errorf("%+v on %d shards: got %v", keys, len(shards)-1, got)
			}
		}
	}
}
