package grpcmem

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Compressed requests are served without accounting, and the port warns about that once.
func TestCompressedRequestsWarnOnce(t *testing.T) {
	for compressor, want := range map[string]int{encoding.Identity: 0, gzip.Name: 1} {
		synctest.Test(t, func(t *testing.T) {
			var log strings.Builder
			s := startEcho(t)
			s.Logger = slog.New(slog.NewTextHandler(&log, nil))

			for range 3 {
				err := s.client.Invoke(t.Context(), echoMethod, wrapperspb.Bytes([]byte("x")), new(wrapperspb.BytesValue), grpc.UseCompressor(compressor))
				if err != nil {
					t.Fatal(err)
				}
			}
			if got := strings.Count(log.String(), "compresses"); got != want {
				t.Errorf("%s: got %d warnings, want %d", compressor, got, want)
			}
		})
	}
}

// A port warns once if grpc-go's stream lacks the methods that accounting needs.
func TestIncompatibleGRPCWarnsOnce(t *testing.T) {
	var log strings.Builder
	p := &Port{Logger: slog.New(slog.NewTextHandler(&log, nil))}
	ctx := grpc.NewContextWithServerTransportStream(t.Context(), struct{ grpc.ServerTransportStream }{})

	for range 3 {
		p.newReceiver(ctx, false)
	}
	if got := strings.Count(log.String(), "incompatible"); got != 1 {
		t.Errorf("got %d warnings, want 1", got)
	}
}
