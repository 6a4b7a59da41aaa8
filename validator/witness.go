package main

import (
	"cmp"
	"slices"
	"sync"

	cstypes "github.com/cometbft/cometbft/consensus/types"
	"github.com/cometbft/cometbft/crypto/ed25519"
	"github.com/cometbft/cometbft/store"
	"github.com/cometbft/cometbft/types"
	"github.com/ethereum/go-ethereum/common"
)

// position orders the signatures of one key. Step is 2 for a prevote and 3 for a precommit, as in CometBFT's file.
type position struct {
	Height int64 `json:"height,string"`
	Round  int32 `json:"round"`
	Step   int8  `json:"step"`
}

func positionOf(vote *types.Vote) position {
	return position{vote.Height, vote.Round, int8(vote.Type) + 1}
}

func (p position) isAfter(q position) bool {
	return cmp.Or(cmp.Compare(p.Height, q.Height), cmp.Compare(p.Round, q.Round), cmp.Compare(p.Step, q.Step)) > 0
}

// witness remembers each key's latest vote, with which another node can find out that its signing state is outdated.
type witness struct {
	mutex       sync.Mutex
	scanned     int64
	latest      map[string]*types.Vote // By CometBFT address.
	signedTwice map[string]int64       // The height at which an address signed conflicting votes.
}

func addressOf(key common.Hash) string { return string(ed25519.PubKey(key[:]).Address()) }

// update takes in the blocks that were stored since the last call, and the votes that no block has yet.
func (w *witness) update(blocks *store.BlockStore, open *cstypes.RoundState) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for ; w.scanned < blocks.Height(); w.scanned++ {
		w.noteBlock(blocks, w.scanned+1)
	}
	sets := []*types.VoteSet{open.LastCommit}
	for round := range open.Round + 2 {
		sets = append(sets, open.Votes.Prevotes(round), open.Votes.Precommits(round))
	}
	for _, set := range sets {
		for index := range int32(set.Size()) {
			w.note(set.GetByIndex(index))
		}
	}
}

func (w *witness) noteBlock(blocks *store.BlockStore, height int64) {
	for _, commit := range []*types.Commit{blocks.LoadBlockCommit(height - 1), blocks.LoadSeenCommit(height)} {
		for index := range int32(commit.Size()) {
			if commit.Signatures[index].BlockIDFlag != types.BlockIDFlagAbsent {
				w.note(commit.GetVote(index))
			}
		}
	}
	if !slices.Equal(blocks.LoadBlockMeta(height).Header.EvidenceHash, types.EvidenceList{}.Hash()) {
		for _, misbehavior := range blocks.LoadBlock(height).Evidence.Evidence.ToABCI() {
			w.signedTwice[string(misbehavior.Validator.Address)] = misbehavior.Height
		}
	}
}

func (w *witness) note(vote *types.Vote) {
	if vote == nil {
		return
	}
	if known := w.latest[string(vote.ValidatorAddress)]; known == nil || positionOf(vote).isAfter(positionOf(known)) {
		w.latest[string(vote.ValidatorAddress)] = vote
	}
}

// latestVote returns nothing if the key has never voted.
func (w *witness) latestVote(key common.Hash) []byte {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if latest := w.latest[addressOf(key)]; latest != nil {
		return must(latest.ToProto().Marshal())
	}
	return nil
}

func (w *witness) hasVotedAt(key common.Hash, height int64) bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	latest := w.latest[addressOf(key)]
	return latest != nil && latest.Height >= height
}

// doubleSigners returns the sites that have signed conflicting votes, even if they have another key by now.
func (w *witness) doubleSigners(a *app) []common.Address {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	accounts := []common.Address{}
	for address, height := range w.signedTwice {
		elected := a.eth.BlockChain().GetHeaderByNumber(uint64(max(0, height-2)))
		for _, site := range readSites(a.stateAt(elected)) {
			if addressOf(site.Key) == address && !slices.Contains(accounts, site.Account) {
				accounts = append(accounts, site.Account)
			}
		}
	}
	return accounts
}
