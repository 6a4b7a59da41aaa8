package main

import (
	_ "embed"
	"encoding/json"
	"fmt"
	"math/big"
	"time"

	cmttypes "github.com/cometbft/cometbft/types"
	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/common/hexutil"
	"github.com/ethereum/go-ethereum/core"
	"github.com/ethereum/go-ethereum/core/types"
	"github.com/ethereum/go-ethereum/crypto"
	"github.com/ethereum/go-ethereum/params"
)

//go:embed Validators.json
var compiledContract []byte

// genesisTime lies in the past of every clock, because CometBFT sleeps until then.
var genesisTime = time.Unix(1_000_000_000, 0).UTC()

// genesis is all that differs between two chains: the founder's account, and the key that it made for this chain.
// Every node derives the rest, so no founder can slip funds, code or other rules into the first block.
type genesis struct {
	founder common.Address
	key     common.Hash
}

func (g genesis) id() []byte { return crypto.Keccak256(g.founder[:], g.key[:]) }

// systemContracts lists the contracts by name, because go-ethereum adds to its own list with each planned upgrade.
func systemContracts() types.GenesisAlloc {
	known, alloc := core.SystemContractAllocs(), types.GenesisAlloc{}
	for _, address := range []common.Address{
		params.BeaconRootsAddress, params.HistoryStorageAddress, params.WithdrawalQueueAddress,
		params.ConsolidationQueueAddress, params.BuilderDepositAddress, params.BuilderExitAddress,
		params.DeterministicFactoryAddress,
	} {
		alloc[address] = known[address]
	}
	return alloc
}

func (g genesis) ethereum() *core.Genesis {
	var contract struct {
		Bytecode     hexutil.Bytes
		DeployedSize int `json:"deployed_size"`
	}
	check(json.Unmarshal(compiledContract, &contract))
	alloc, zero, always := systemContracts(), new(big.Int), new(uint64)
	alloc[contractAddress] = types.Account{
		Code:    contract.Bytecode[len(contract.Bytecode)-contract.DeployedSize:], // It has no constructor.
		Storage: founderStorage(g.founder, g.key),
		Balance: zero,
	}
	// The upgrades are listed by name, so that a newer go-ethereum never changes the rules of an existing chain.
	config := &params.ChainConfig{
		ChainID:        new(big.Int).SetBytes(append([]byte{1}, g.id()[:6]...)), // Above those of public chains.
		HomesteadBlock: zero, EIP150Block: zero, EIP155Block: zero, EIP158Block: zero, EIP170Block: zero,
		ByzantiumBlock: zero, ConstantinopleBlock: zero, PetersburgBlock: zero, IstanbulBlock: zero,
		BerlinBlock: zero, LondonBlock: zero, TerminalTotalDifficulty: zero,
		ShanghaiTime: always, CancunTime: always, PragueTime: always, OsakaTime: always,
		BlobScheduleConfig: &params.BlobScheduleConfig{
			Cancun: params.DefaultCancunBlobConfig, Prague: params.DefaultPragueBlobConfig,
		},
	}
	return &core.Genesis{
		Config: config, Alloc: alloc, Timestamp: uint64(genesisTime.Unix()), GasLimit: gasLimit, BaseFee: zero,
		Difficulty: zero,
	}
}

func (g genesis) comet() (*cmttypes.GenesisDoc, error) {
	consensus := cmttypes.DefaultConsensusParams()
	consensus.Block.MaxBytes, consensus.Evidence.MaxBytes = 2*usableBytes, usableBytes/32
	document := &cmttypes.GenesisDoc{
		ChainID: fmt.Sprintf("swarmp2p-%x", g.id()[:16]), GenesisTime: genesisTime, ConsensusParams: consensus,
	}
	return document, document.ValidateAndComplete()
}
