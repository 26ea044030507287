// Runs the transactions that jepsen/live/src/scenario/transactions/languages.rs describes.

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"

	"coracle"
)

func appendAll(seeds string) {
	client := connect(coracle.Config{}, seeds)
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var plan [][3]string
		must(&plan, input.Decode(&plan))
		values := []string{}
		err := client.Transact(context.Background(), func(tx *coracle.Tx) error {
			values = values[:0]
			for _, step := range plan {
				keyspace, key, suffix, value := tx.Keyspace(step[0]), step[1], step[2], ""
				if found, err := keyspace.Get(key); err != nil {
					return err
				} else if found != nil {
					value = string(found.Value)
				}
				if values = append(values, value); suffix != "" {
					keyspace.Put(key, []byte(value+suffix))
				}
			}
			return nil
		})
		answer := object{"values": values}
		if e := (*coracle.Error)(nil); errors.As(err, &e) {
			answer["outcome"], err = e.Outcome, nil
		}
		fmt.Println(string(must(json.Marshal(must(answer, err)))))
	}
}
