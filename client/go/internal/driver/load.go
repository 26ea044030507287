// Runs one turn of `coracle-bench clients`, as benches/src/clients/programs.rs describes it.

package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"sync"
	"syscall"
	"time"

	"coracle"
)

type turn struct {
	Address              string
	Callers, Batch, Keys int
	ValueBytes           int     `json:"value_bytes"`
	WarmupSeconds        float64 `json:"warmup_seconds"`
	Seconds              float64

	kv    *coracle.Client
	names []string
}

// load prints the figures as JSON. A failed call or a wrong value ends the program.
func load(settings string) {
	var t turn
	must(settings, json.Unmarshal([]byte(settings), &t))
	t.kv = connect(coracle.Config{}, t.Address)
	for number := range t.Keys {
		t.names = append(t.names, fmt.Sprintf("key/%012d", number))
	}
	t.measure(t.WarmupSeconds)
	fmt.Println(string(must(json.Marshal(t.measure(t.Seconds)))))
}

func (t *turn) measure(seconds float64) object {
	byCaller, cpu, began := make([][]time.Duration, t.Callers), cpuTime(), time.Now()
	var callers sync.WaitGroup
	for i := range byCaller {
		callers.Add(1)
		go func() {
			defer callers.Done()
			for time.Since(began).Seconds() < seconds {
				byCaller[i] = append(byCaller[i], t.read())
			}
		}()
	}
	callers.Wait()
	cpu, elapsed := cpuTime()-cpu, time.Since(began)
	latencies := slices.Concat(byCaller...)
	slices.Sort(latencies)
	return object{
		"per_second": float64(len(latencies)) / elapsed.Seconds(),
		"median_us":  latencies[len(latencies)/2].Seconds() * 1e6,
		"cpu_us":     cpu.Seconds() * 1e6 / float64(len(latencies)),
	}
}

// read makes one call, checks that each value has the right size and names its key, and returns
// the latency.
func (t *turn) read() time.Duration {
	numbers, keys := make([]int, t.Batch), make([]string, t.Batch)
	for i := range numbers {
		numbers[i] = rand.N(t.Keys)
		keys[i] = t.names[numbers[i]]
	}
	var entries []*coracle.Entry
	began := time.Now()
	if t.Batch == 1 {
		entries = append(entries, must(t.kv.Get(context.Background(), keys[0])))
	} else {
		entries = must(t.kv.MultiGet(context.Background(), keys))
	}
	latency := time.Since(began)
	for i, e := range entries {
		if e == nil || len(e.Value) != t.ValueBytes || binary.BigEndian.Uint64(e.Value) != uint64(numbers[i]) {
			log.Fatalf("wrong value for %s: %v", keys[i], e)
		}
	}
	return latency
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	must(&usage, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
