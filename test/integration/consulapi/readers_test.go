package consulapi

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// readersEnv is the environment variable that turns a process of this test into readers. It has the node's address and
// the number of readers.
const readersEnv = "KVD_TEST_READERS_OF"

// BenchmarkWaitingReaders measures how long it takes from a change of a service until half of all blocking reads have
// their response, and until the last one has it. The readers run in another process, so that their CPU time does not
// count as the node's.
func BenchmarkWaitingReaders(b *testing.B) {
	for _, size := range []struct{ readers, instances int }{{1000, 1}, {1000, 100}, {5000, 1}} {
		b.Run(fmt.Sprintf("readers=%d/instances=%d", size.readers, size.instances), func(b *testing.B) {
			a := startAgent(b)
			register := func(id, port int) {
				a.call(b, http.MethodPut, "/agent/service/register", fmt.Sprintf(`{"Name":"web","ID":"web-%d","Port":%d}`, id, port)).wantStatus(b, http.StatusOK)
			}
			for id := range size.instances {
				register(id, 1)
			}
			a.call(b, http.MethodPut, "/agent/service/register", `{"Name":"other"}`).wantStatus(b, http.StatusOK)
			memoryBefore := usedMemory()

			addr := strings.TrimSuffix(strings.TrimPrefix(a.url, "http://"), "/v1")
			readers := exec.CommandContext(b.Context(), os.Args[0])
			readers.Env = append(os.Environ(), fmt.Sprintf("%s=%s %d", readersEnv, addr, size.readers))
			readers.Stderr = os.Stderr
			output, err := readers.StdoutPipe()
			if err == nil {
				err = readers.Start()
			}
			if err != nil {
				b.Fatal(err)
			}
			defer func() {
				_ = readers.Process.Kill()
				_ = readers.Wait() // the error only says that the process was killed
			}()

			var half, last int64 // when the median and the last reader got the response, in microseconds
			awaitReaders := func() {
				if _, err := fmt.Fscanln(output, &half, &last); err != nil {
					b.Fatal(err)
				}
				time.Sleep(time.Second) // until all readers wait again
			}
			awaitReaders()
			perReader := float64(usedMemory()-memoryBefore) / 1024 / float64(size.readers)

			var halves, lasts, others []float64
			var busy time.Duration
			for i := 0; b.Loop(); i++ {
				before, began := usedCPU(b), time.Now()
				register(0, i+2)
				changed := time.Now()
				a.get(b, "/health/service/other")
				others = append(others, time.Since(changed).Seconds()*1000)
				awaitReaders()
				busy += usedCPU(b) - before
				halves = append(halves, float64(half-began.UnixMicro())/1000)
				lasts = append(lasts, float64(last-began.UnixMicro())/1000)
			}

			b.ReportMetric(0, "ns/op")
			b.ReportMetric(perReader, "KiB/reader")
			b.ReportMetric(busy.Seconds()*1000/float64(len(lasts)), "ms-cpu")
			b.ReportMetric(median(halves), "ms-half")
			b.ReportMetric(median(lasts), "ms-last")
			b.ReportMetric(slices.Max(lasts), "ms-last-worst")
			b.ReportMetric(slices.Max(others), "ms-other-worst") // a read of another service at the same time
		})
	}
}

func median(values []float64) float64 {
	slices.Sort(values)
	return values[len(values)/2]
}

// usedMemory returns the size of the objects and stacks of this process.
func usedMemory() uint64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapAlloc + m.StackInuse
}

// usedCPU returns the CPU time of this process.
func usedCPU(b *testing.B) time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		b.Fatal(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// runReaders opens connections that read a service again and again, each time after a change. config has the address
// and the number of connections. After each change, it prints when half of them had the response, and when the last one
// had it, in microseconds.
func runReaders(config string) {
	var addr string
	var readers int
	if _, err := fmt.Sscan(config, &addr, &readers); err != nil {
		panic(err)
	}

	arrived := make(chan time.Time, readers)
	for range readers {
		go func() {
			conn, err := net.Dial("tcp", addr)
			if err != nil {
				panic(err)
			}

			responses := bufio.NewReader(conn)
			for index := "0"; ; {
				if _, err := fmt.Fprintf(conn, "GET /v1/health/service/web?index=%s&wait=5m HTTP/1.1\r\nHost: %s\r\n\r\n", index, addr); err != nil {
					panic(err)
				}
				got, err := http.ReadResponse(responses, nil)
				if err == nil {
					_, err = io.Copy(io.Discard, got.Body)
					got.Body.Close()
				}
				arrived <- time.Now()
				if err != nil || got.StatusCode != http.StatusOK {
					panic(fmt.Sprint(got, err))
				}
				index = got.Header.Get("X-Consul-Index")
			}
		}()
	}

	for times := make([]int64, readers); ; {
		for i := range times {
			times[i] = (<-arrived).UnixMicro()
		}
		slices.Sort(times)
		fmt.Println(times[readers/2], times[readers-1])
	}
}
