package keyfile

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"strings"

	"github.com/klauspost/compress/zstd"
)

// maxWindowBytes bounds the memory that decompressing a zstd file can take.
const maxWindowBytes = 128 << 20

// Magic numbers at the start of compressed files.
var (
	gzipMagic = []byte{0x1f, 0x8b}
	zstdMagic = []byte{0x28, 0xb5, 0x2f, 0xfd}
	zipMagic  = []byte("PK\x03\x04")
)

// decompress returns a reader for the uncompressed content of r. It detects compression by magic number.
func decompress(r *bufio.Reader) (io.ReadCloser, error) {
	head, _ := r.Peek(4) // shorter files cannot be compressed
	switch {
	case bytes.HasPrefix(head, gzipMagic):
		z, err := gzip.NewReader(r)
		if err != nil {
			return nil, fmt.Errorf("the gzip file is corrupt or truncated: %w", err)
		}
		return z, nil
	case bytes.Equal(head, zstdMagic):
		z, err := zstd.NewReader(r, zstd.WithDecoderMaxWindow(maxWindowBytes))
		if err != nil {
			return nil, fmt.Errorf("the zstd file is corrupt or truncated: %w", err)
		}
		return z.IOReadCloser(), nil
	case bytes.HasPrefix(head, zipMagic):
		return nil, fmt.Errorf("ZIP archives and spreadsheet workbooks are not supported: extract the archive, or save the sheet as CSV")
	}
	return io.NopCloser(r), nil
}

// newCompressor returns a writer that compresses according to the extension of name, and name without that extension.
func newCompressor(w io.Writer, name string) (io.WriteCloser, string, error) {
	if plain, ok := strings.CutSuffix(name, ".gz"); ok {
		return gzip.NewWriter(w), plain, nil
	}
	if plain, ok := strings.CutSuffix(name, ".zst"); ok {
		z, err := zstd.NewWriter(w)
		return z, plain, err
	}
	return nopCloser{w}, name, nil
}

type nopCloser struct{ io.Writer }

func (nopCloser) Close() error { return nil }
