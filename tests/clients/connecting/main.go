package main

import (
	"bytes"
	"fmt"
	"io"
	"os"

	"github.com/bradfitz/gomemcache/memcache"
)

func main() {
	cache, err := newCache()
	value, hits := bytes.Repeat([]byte("v"), 3000), 0
	for number := 0; number < 400 && err == nil; number++ {
		err = cache.Set(&memcache.Item{Key: fmt.Sprint("user:", number), Value: value})
	}
	if err != nil {
		panic(err)
	}
	fmt.Println("ready")
	io.ReadAll(os.Stdin)
	for number := 0; number < 400; number++ {
		item, err := cache.Get(fmt.Sprint("user:", number))
		if err == nil && bytes.Equal(item.Value, value) {
			hits++
		}
	}
	fmt.Println(hits)
}
