package coracle

import (
	"bytes"
	"encoding/hex"
	"os"
	"regexp"
	"strconv"
	"testing"
)

func TestPositionsMatchThePublishedVectors(t *testing.T) {
	text, err := os.ReadFile("../../proto/README.md")
	if err != nil {
		t.Fatal(err)
	}
	cell := "\\| `(\\w*)` "
	rows := regexp.MustCompile(cell+cell+cell+cell+cell).FindAllStringSubmatch(string(text), -1)
	if len(rows) < 10 {
		t.Fatalf("only %d vectors", len(rows))
	}
	for _, row := range rows {
		seed, _ := strconv.ParseUint(row[1], 0, 64)
		keyspace, _ := strconv.ParseUint(row[2], 0, 32)
		entity, _ := hex.DecodeString(row[3])
		times, _ := strconv.Atoi(row[4])
		want, _ := strconv.ParseUint(row[5], 16, 64)
		if got := position(seed, uint32(keyspace), bytes.Repeat(entity, times)); got != want {
			t.Errorf("%s: got %016x", row[0], got)
		}
	}
}
