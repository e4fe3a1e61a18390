// Package parallel lets more tests run at a time if they mostly wait.
//
// This package is not a stable API; see docs/internals/formats.md.
package parallel

import (
	"flag"
	"runtime"
	"strconv"
)

// SetDefault makes n parallel tests per processor the default of -parallel. Call it in TestMain. A value that was set before,
// or is given on the command line, takes precedence.
func SetDefault(n int) {
	const parallel = "test.parallel"
	given := false
	flag.Visit(func(f *flag.Flag) { given = given || f.Name == parallel })
	if given {
		return
	}
	if err := flag.Set(parallel, strconv.Itoa(n*runtime.GOMAXPROCS(0))); err != nil {
		panic(err) // package testing has this flag
	}
}
