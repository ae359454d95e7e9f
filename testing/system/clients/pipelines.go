// Sends pipelines with go-redis at its defaults: go run pipelines.go PORT.
//
// Its input and output are those of pipelines.py.
package main

import (
	"context"
	"encoding/json"
	"io"
	"log"
	"os"

	"github.com/redis/go-redis/v9"
)

func main() {
	ctx := context.Background()
	client := redis.NewClient(&redis.Options{Addr: "127.0.0.1:" + os.Args[1]})
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var requests [][]any
		if err := input.Decode(&requests); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		pipeline := client.Pipeline()
		for _, words := range requests {
			pipeline.Do(ctx, words...)
		}
		// Each command has its own error.
		commands, _ := pipeline.Exec(ctx)
		errors := make([]string, len(commands))
		for at, command := range commands {
			if err := command.Err(); err != nil && err != redis.Nil {
				errors[at] = err.Error()
			}
		}
		if err := output.Encode(errors); err != nil {
			log.Fatal(err)
		}
	}
}
