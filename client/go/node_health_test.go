package coracle

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"
)

func TestTheJudgeFollowsTheTable(t *testing.T) {
	const path = "testdata/node_health.txt"
	table, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	var health nodeHealth
	checked := 0
	for at, line := range strings.Split(string(table), "\n") {
		step, want, _ := strings.Cut(line, " -> ")
		words := strings.Fields(step)
		if len(words) == 0 || words[0][0] == '#' {
			continue
		} else if words[0] == "case" {
			health = nodeHealth{}
			continue
		}
		now := parseMs(t, words[0])
		if event, ok := eventNames[words[1]]; ok {
			health.observe(event, now)
		} else if words[1] == "timed-out" {
			health.observeTimeout(parseTimeout(t, words[2:]), now)
		} else {
			t.Fatalf("%s:%d: unknown event %s", path, at+1, words[1])
		}
		got := string(health.verdict())
		if delay := health.probeDelay(); delay != 0 {
			got += fmt.Sprint(" ", delay.Milliseconds())
		}
		if checked++; got != strings.TrimSpace(want) {
			t.Errorf("%s:%d: got %s, want %s", path, at+1, got, want)
		}
	}
	if checked == 0 {
		t.Errorf("%s has no event", path)
	}
}

var eventNames = map[string]healthEvent{
	"answered": answered, "broke": broke, "probe-answered": probeAnswered, "probe-failed": probeFailed,
}

func parseMs(t *testing.T, text string) time.Duration {
	span, err := time.ParseDuration(text + "ms")
	if err != nil {
		t.Fatal(err)
	}
	return span
}

func parseTimeout(t *testing.T, facts []string) timedOut {
	event := timedOut{still: -1, limit: time.Second, isInMap: true}
	spans := map[string]*time.Duration{"waited": &event.waited, "still": &event.still, "limit": &event.limit}
	for _, fact := range facts {
		switch name, value, _ := strings.Cut(fact, "="); {
		case spans[name] != nil:
			*spans[name] = parseMs(t, value)
		case fact == "window":
			event.hasWindow = true
		case fact == "unlisted":
			event.isInMap = false
		default:
			t.Fatalf("unknown fact %s", fact)
		}
	}
	if event.still < 0 {
		event.still = event.waited
	}
	return event
}
