// These files are compiled into a copy of validator/ (see ../faulty_network.py). Environment variables select the faults.
package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	_ "unsafe" // For go:linkname.

	abci "github.com/cometbft/cometbft/abci/types"
	cmtproto "github.com/cometbft/cometbft/proto/tendermint/types"
	"github.com/cometbft/cometbft/types"
	"github.com/ethereum/go-ethereum/rlp"
)

// A static program ignores libfaketime, so this replaces the function with which Go's runtime reads the clock.
//
//go:linkname clockFunction runtime.vdsoClockgettimeSym
var clockFunction uintptr

var clockOffset, _ = strconv.ParseInt(os.Getenv("CLOCK_OFFSET"), 10, 64)

func shiftedClockAddress() uintptr

func init() {
	if clockOffset != 0 {
		clockFunction = shiftedClockAddress()
	}
}

// journal appends every signature to a file that no restart or restore affects.
type journal struct{ types.PrivValidator }

func (j journal) SignVote(chainID string, vote *cmtproto.Vote) error {
	if os.Getenv("STOP_AFTER_PREVOTE") != "" && vote.Type == cmtproto.PrecommitType {
		return fmt.Errorf("stopped after the prevote")
	}
	return j.record(j.PrivValidator.SignVote(chainID, vote), vote.Height, vote.Round, vote.Type, vote.BlockID)
}

func (j journal) SignProposal(chainID string, p *cmtproto.Proposal) error {
	return j.record(j.PrivValidator.SignProposal(chainID, p), p.Height, p.Round, p.Type, p.BlockID)
}

func (j journal) record(err error, height int64, round int32, kind cmtproto.SignedMsgType, block cmtproto.BlockID) error {
	if err == nil {
		file := must(os.OpenFile(os.Getenv("SIGNATURE_JOURNAL"), os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600))
		defer file.Close()
		must(fmt.Fprintf(file, "%s/%d/%d/%d 0x%x\n", must(j.GetPubKey()).Address(), height, round, kind, block.Hash))
	}
	return err
}

// cheater proposes invalid blocks, and votes for those and no others.
type cheater struct{ *app }

func maybeCheat(a *app) abci.Application {
	if os.Getenv("CHEAT") == "" {
		return a
	}
	return cheater{a}
}

var cheats = rand.New(rand.NewPCG(0, 0))

func (c cheater) PrepareProposal(ctx context.Context, req *abci.RequestPrepareProposal) (*abci.ResponsePrepareProposal, error) {
	p := must(decodeProposal(must(c.app.PrepareProposal(ctx, req)).Txs))
	header := p.Block.Header()
	switch cheats.IntN(5) {
	case 0:
		header.Root[0]++
	case 1:
		header.GasLimit--
	case 2:
		header.Time += 600
	case 3:
		p.Debts = append(p.Debts, debt{})
	case 4:
		return &abci.ResponsePrepareProposal{Txs: [][]byte{{1, 2, 3}}}, nil
	}
	p.Block = p.Block.WithSeal(header)
	return &abci.ResponsePrepareProposal{Txs: [][]byte{must(rlp.EncodeToBytes(p))}}, nil
}

func (c cheater) ProcessProposal(ctx context.Context, req *abci.RequestProcessProposal) (*abci.ResponseProcessProposal, error) {
	if must(c.app.ProcessProposal(ctx, req)).IsAccepted() {
		return &abci.ResponseProcessProposal{Status: abci.ResponseProcessProposal_REJECT}, nil
	}
	return &abci.ResponseProcessProposal{Status: abci.ResponseProcessProposal_ACCEPT}, nil
}
