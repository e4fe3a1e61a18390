package store

import (
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/cespare/xxhash/v2"
)

// A record's checksum cannot detect a lost write: the page then has its former content, whose checksums are valid. Nor
// does it cover bbolt's own structures. So each commit also stores sums of the hashes of all pages that are in use:
//
//	page     2..255   256..511   ...   12032..12287   12288..12543   ...
//	part        0         1                 47              0
//
// The file is divided into stripes, which belong to the parts in turn. Each part has one sum, and can be verified by
// itself with a few large reads and without following any pointer. A commit adds the hashes of the pages that it writes,
// and subtracts the hashes of the pages that it frees. So an error in a sum never cancels out, even after the corrupt
// page has been replaced.
//
// The sums follow bbolt's fields in the first sector of the meta page, and so become durable atomically with the commit:
//
//	bbolt's header and meta | sumsMagic | sums | CRC32C of everything after the header
//
// Releases before 1.2.0 ignore these bytes, and write zeros there. A file without sums gets them once its records have
// been checked (see file.verify).
const (
	// ScrubParts is the number of parts of a data file. Their sums fit into a sector of 512 bytes.
	ScrubParts  = 48
	stripePages = 256

	sumsMagic          = "sum1"
	sumsOffset         = boltMetaSize + len(sumsMagic)
	sumsChecksumOffset = sumsOffset + 8*ScrubParts
	sumsEnd            = sumsChecksumOffset + 4
)

// allParts selects the whole file instead of one part.
const allParts = -1

// pageSums has the sum of the hashes of each part's pages.
type pageSums [ScrubParts]uint64

// add adds consecutive pages, the first of which has the given id.
func (s *pageSums) add(id uint64, pages []byte, pageSize int64) {
	for ; len(pages) > 0; pages = pages[pageSize:] {
		// The odd factor makes the hash depend on the position, which an overflow page does not contain.
		s[id/stripePages%ScrubParts] += xxhash.Sum64(pages[:pageSize]) * (2*id + 1)
		id++
	}
}

func (s pageSums) plus(other pageSums) pageSums {
	for i := range s {
		s[i] += other[i]
	}
	return s
}

func (s pageSums) minus(other pageSums) pageSums {
	for i := range s {
		s[i] -= other[i]
	}
	return s
}

// putInto stores the sums in a meta page.
func (s pageSums) putInto(page []byte) {
	copy(page[boltMetaSize:], sumsMagic)
	for i, sum := range s {
		binary.BigEndian.PutUint64(page[sumsOffset+8*i:], sum)
	}
	checksum := crc32.Checksum(page[boltMetaOffset:sumsChecksumOffset], castagnoli)
	binary.BigEndian.PutUint32(page[sumsChecksumOffset:], checksum)
}

// parseSums returns the sums in a meta page, or nil if it has none that are valid.
func parseSums(page []byte) *pageSums {
	checksum := crc32.Checksum(page[boltMetaOffset:sumsChecksumOffset], castagnoli)
	if string(page[boltMetaSize:sumsOffset]) != sumsMagic || binary.BigEndian.Uint32(page[sumsChecksumOffset:]) != checksum {
		return nil
	}

	sums := new(pageSums)
	for i := range sums {
		sums[i] = binary.BigEndian.Uint64(page[sumsOffset+8*i:])
	}
	return sums
}

// compare returns an error if the counted sums of a part, or of allParts, differ from s.
func (s pageSums) compare(counted pageSums, part int) error {
	for i := range s {
		if (part == allParts || part == i) && s[i] != counted[i] {
			return fmt.Errorf("%w: the checksum of its pages does not match (part %d of %d)", ErrCorrupt, i+1, ScrubParts)
		}
	}
	return nil
}

// sumPages reads a part of a commit, or allParts, and returns the sums of its pages. It passes each stripe to visit,
// including its free pages but not the meta pages. A read transaction must keep the pages from being reused.
func sumPages(ctx context.Context, source io.ReaderAt, m boltMeta, part int, visit func(stripe []byte) error) (sums pageSums, err error) {
	first, step := uint64(0), uint64(stripePages)
	if part != allParts {
		first = uint64(part) * stripePages
		step = ScrubParts * stripePages
	}
	if first >= m.pageCount {
		return sums, nil
	}

	inUse, err := newPageWalker(source, m).pagesInUse(ctx)
	if err != nil {
		return sums, err
	}

	buffer := make([]byte, int64(min(stripePages, m.pageCount))*m.pageSize)
	for stripe := first; stripe < m.pageCount; stripe += step {
		if err := ctx.Err(); err != nil {
			return sums, err
		}

		start := max(stripe, metaPageCount)
		end := min(stripe+stripePages, m.pageCount)
		pages := buffer[:int64(end-start)*m.pageSize]
		if _, err := source.ReadAt(pages, int64(start)*m.pageSize); err != nil {
			return sums, unreadablePageError(start, err)
		}

		for id := start; id < end; id++ {
			if inUse[id] {
				sums.add(id, pages[int64(id-start)*m.pageSize:][:m.pageSize], m.pageSize)
			}
		}
		if err := visit(pages); err != nil {
			return sums, err
		}
	}
	return sums, nil
}
