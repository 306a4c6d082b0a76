package main

import (
	"fmt"
	"os"
	"time"

	"github.com/bradfitz/gomemcache/memcache"
)

func main() {
	client := memcache.New(os.Args[2:]...)
	client.Timeout = 30 * time.Second
	for number := 0; number < 1000; number++ {
		if err := client.Set(&memcache.Item{Key: fmt.Sprint("user:", number)}); err != nil {
			panic(err)
		}
	}
}
