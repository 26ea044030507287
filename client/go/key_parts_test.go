// Checks keys from parts against the cases that all clients share.

package coracle_test

import (
	"errors"
	"math/big"
	"os"
	"reflect"
	"strconv"
	"strings"
	"testing"

	"coracle"
)

// partOf gives a number the first type that holds it.
func partOf(word string) any {
	kind, text, _ := strings.Cut(word, ":")
	if kind == "t" {
		return text
	} else if number, err := strconv.ParseUint(text, 10, 64); err == nil {
		return number
	} else if number, err := strconv.Atoi(text); err == nil {
		return number
	} else if number, ok := new(big.Int).SetString(text, 10); ok {
		return number
	}
	return must(strconv.ParseFloat(text, 64))
}

func TestKeyParts(t *testing.T) {
	for _, line := range strings.Split(string(must(os.ReadFile("testdata/key_parts.txt"))), "\n") {
		if line == "" || line[0] == '#' {
			continue
		}
		words := strings.Split(line, "|")
		kind, key, parts := words[0], words[1], []any{}
		for _, word := range words[2:] {
			parts = append(parts, partOf(word))
		}
		joined, err := coracle.JoinKey(parts...)
		if errors.Is(err, coracle.InvalidArgument) != (kind == "refused") || err == nil && (joined == key) != (kind == "both") {
			t.Errorf("%s: joined to %q, %v", line, joined, err)
		}
		if split := coracle.SplitKey(key); kind != "refused" && !reflect.DeepEqual(split, parts) {
			t.Errorf("%s: split into %#v", line, split)
		}
	}
	type name string
	key := must(coracle.JoinKey(name("a/"), []byte("\xff%"), 7, coracle.Version(8)))
	equal(t, key, "a%2F/\xff%25/00000000000000000007/00000000000000000008")
	equal(t, coracle.SplitKey(key), []any{"a/", "\xff%", 7, 8})
	for _, part := range []any{nil, true, []string{"a"}} {
		fails(t, errorOf(coracle.JoinKey("a", part)), coracle.InvalidArgument)
	}
}
